// Renders the dashboard from the server-sent events "run", "now", "log" and "charts". Requires report.js.
(() => {
  "use strict";
  const { format, attachTooltips } = window.gossamer;
  const $ = (id) => document.getElementById(id);
  const SVG = "http://www.w3.org/2000/svg";
  const addSvg = (parent, name, attributes) => {
    const node = document.createElementNS(SVG, name);
    for (const key in attributes) node.setAttribute(key, attributes[key]);
    parent.append(node);
    return node;
  };
  const setText = (node, text) => {
    if (node.textContent !== text) node.textContent = text;
  };
  const setClass = (node, name) => {
    if (node.getAttribute("class") !== name) node.setAttribute("class", name);
  };
  const orDash = (v, formatter) => (v === null || v === undefined ? "\u2013" : formatter(v));
  const formatStepTime = (s) => (s < 1 ? Number((s * 1000).toPrecision(3)) + " ms" : format.seconds(s));
  const formatAge = (s) => (s < 60 ? Math.round(s) + " s" : format.seconds(s));
  const formatShare = (v) => Math.round(100 * v) + " %";
  const formatCount = (v) => Math.round(v).toLocaleString("en");
  const joinLabels = (peers, max = 4) =>
    peers
      .slice(0, max)
      .map((peer) => run.labels[peer])
      .join(", ") + (peers.length > max ? ", \u2026" : "");
  const formatPeers = (peers, max) => (peers.length > 1 ? "peers " : "peer ") + joinLabels(peers, max);
  const mean = (peers, key) => {
    const values = peers.map((p) => p[key]).filter((v) => v !== null);
    return values.length ? values.reduce((a, b) => a + b) / values.length : null;
  };
  let run = null,
    now = null,
    disconnectedAt = null;

  // ---- Topology
  let nodes = [],
    edges = new Map(),
    radius = 0,
    minSpacing = 0;
  const isTorus = () => run.topology === "torus";
  // Keeps the font size constant when the SVG is scaled.
  const resizeObserver = new ResizeObserver(([{ target }]) =>
    target.style.setProperty("--px", 1 / (target.getScreenCTM()?.a || 0.5)),
  );
  const layoutGraph = () => {
    const box = $("drawing"),
      n = run.peers;
    box.textContent = "";
    nodes = [];
    edges = new Map();
    setText($("shape"), run.topology + (run.period > 1 ? ", " + run.period + " graphs in turn" : ""));
    if (!run.places) {
      box.textContent = "Too many peers to draw (" + n + ").";
      return;
    }
    let nearest = 1;
    for (let i = 0; i < n; i++)
      for (let j = 0; j < i; j++)
        nearest = Math.min(
          nearest,
          Math.hypot(run.places[i][0] - run.places[j][0], run.places[i][1] - run.places[j][1]),
        );
    const maxRadius = run.circle ? 966 / n : 250 / Math.sqrt(n),
      hosts = run.circle ? contiguousHosts() : [];
    radius = Math.max(4, Math.min(maxRadius, 374 * nearest, 32));
    const labelled = radius >= 17,
      margin =
        radius + 12 + (hosts.length ? 44 : 0) + (run.circle && !labelled ? 42 : 0) + (isTorus() ? 30 : 0),
      span = 1000 - 2 * margin;
    minSpacing = nearest * span;
    const heights = run.places.map(([, y]) => margin + y * span),
      top = Math.min(...heights) - margin;
    const svg = addSvg(box, "svg", {
      viewBox: "0 " + top + " 1000 " + (Math.max(...heights) + margin - top),
      role: "img",
      "aria-label": "Topology: " + run.topology,
    });
    const defs = addSvg(svg, "defs", {});
    for (let s = 0; s < 4; s++)
      addSvg(
        addSvg(defs, "marker", {
          id: "tip" + s,
          viewBox: "0 0 10 10",
          refX: 8,
          refY: 5,
          markerWidth: 20,
          markerHeight: 20,
          markerUnits: "userSpaceOnUse",
          orient: "auto",
        }),
        "path",
        { class: "tip" + s, d: "M0 1L10 5L0 9L2.5 5z" },
      );
    resizeObserver.disconnect();
    resizeObserver.observe(svg);
    const lines = addSvg(svg, "g", { id: "lines" }),
      points = addSvg(svg, "g", {});
    run.places.forEach(([x, y], peer) => {
      const at = { peer, x: margin + x * span, y: margin + y * span };
      at.group = addSvg(points, "g", { class: "n unheard" });
      addSvg(at.group, "circle", { cx: at.x, cy: at.y, r: radius });
      if (labelled)
        addSvg(at.group, "text", { x: at.x, y: at.y + 1, "font-size": radius * 0.92 }).textContent = peer;
      else if (run.circle && peer % 2 ** Math.max(0, Math.ceil(Math.log2(n / 16))) === 0) {
        const out = (span / 2 + radius + 28) / (span / 2);
        addSvg(points, "text", {
          class: "rank",
          x: 500 + (at.x - 500) * out,
          y: 500 + (at.y - 500) * out + 7,
        }).textContent = peer;
      }
      at.group.addEventListener("pointerenter", () => select(peer));
      at.group.addEventListener("pointerleave", () => select(null));
      nodes.push(at);
    });
    edges.parent = lines;
    // In a circular layout, arcs group the peers by host.
    hosts.forEach(({ host, from, to }, i) => {
      const r = 500 - 36,
        turn = (2 * Math.PI) / n,
        a = (from - 0.34) * turn,
        b = (to + 0.34) * turn,
        below = Math.cos((a + b) / 2) < -0.01;
      const p = (angle, distance) =>
        (500 + Math.sin(angle) * distance).toFixed(1) + " " + (500 - Math.cos(angle) * distance).toFixed(1);
      const arc = (from, to, distance, direction) =>
        "M" +
        p(from, distance) +
        "A" +
        distance +
        " " +
        distance +
        " 0 " +
        (b - a > Math.PI ? 1 : 0) +
        " " +
        direction +
        " " +
        p(to, distance);
      const group = addSvg(svg, "g", { class: "host" });
      addSvg(group, "path", { d: arc(a, b, r, 1) });
      // Reverse the lower arcs so that their labels are not upside down.
      addSvg(defs, "path", { id: "host" + i, d: below ? arc(b, a, r + 26, 0) : arc(a, b, r + 11, 1) });
      addSvg(addSvg(group, "text", {}), "textPath", { href: "#host" + i, startOffset: "50%" }).textContent =
        host.length * 13 > (b - a) * r ? "" : host;
    });
  };
  // Returns the rank range of each host, or [] unless there are 2 to 32 hosts with contiguous ranks.
  const contiguousHosts = () => {
    const hosts = [];
    run.hosts.forEach((host, peer) => {
      if (hosts.at(-1)?.host === host) hosts.at(-1).to = peer;
      else hosts.push({ host, from: peer, to: peer });
    });
    return hosts.length > 1 && hosts.length <= 32 && new Set(run.hosts).size === hosts.length ? hosts : [];
  };
  // In a circular layout, short edges follow the rim and longer ones bend towards the centre.
  const edgePath = (a, b, directed) => {
    const dx = b.x - a.x,
      dy = b.y - a.y,
      length = Math.hypot(dx, dy) || 1;
    let x = (a.x + b.x) / 2,
      y = (a.y + b.y) / 2;
    if (run.circle) {
      const rim = Math.hypot(a.x - 500, a.y - 500),
        middle = Math.hypot(x - 500, y - 500);
      const pull =
        length < 1.01 * minSpacing
          ? run.peers > 3
            ? (2 * (middle - rim)) / middle
            : 0
          : 0.22 * Math.max(0, Math.min(1, length / rim - 0.8));
      x += (500 - x) * pull;
      y += (500 - y) * pull;
    } else if (isTorus() && length > 1.5 * minSpacing && Math.min(Math.abs(dx), Math.abs(dy)) < 1) {
      // Draw a wrap-around edge as two stubs.
      const stub = (p, direction) =>
        "M" +
        (p.x + ((direction * dx) / length) * radius) +
        " " +
        (p.y + ((direction * dy) / length) * radius) +
        "L" +
        (p.x + ((direction * dx) / length) * (radius + 26)) +
        " " +
        (p.y + ((direction * dy) / length) * (radius + 26));
      return stub(a, -1) + stub(b, 1);
    } else if (directed) {
      x += dy * 0.08;
      y -= dx * 0.08;
    }
    const from = (p, distance) => {
      const l = Math.hypot(x - p.x, y - p.y) || 1;
      return [p.x + ((x - p.x) / l) * distance, p.y + ((y - p.y) / l) * distance];
    };
    const p = (v) => v.map((c) => c.toFixed(1)).join(" ");
    return "M" + p(from(a, radius)) + "Q" + p([x, y]) + " " + p(from(b, radius + (directed ? 5 : 0)));
  };
  // A time-varying topology uses an edge only once per period, so that much staleness is expected.
  const roundsLate = (staleness) => (run.period ? Math.max(0, staleness - run.period + 1) : 0);
  const nodeClass = (peer) => (peer.state === "joining" ? "unheard" : peer.state);
  const renderGraph = () => {
    if (!nodes.length) return;
    now.peers.forEach((peer, i) =>
      setClass(
        nodes[i].group,
        "n " + (blockers.has(i) ? "cause" : nodeClass(peer)) + (selected === i ? " on" : ""),
      ),
    );
    const pairs = new Map();
    for (const [from, to, bytes, staleness] of now.edges) {
      const key = Math.min(from, to) + " " + Math.max(from, to),
        pair = pairs.get(key);
      if (pair) {
        pair.bytes += bytes;
        pair.age = Math.max(pair.age, staleness);
        pair.directed = false;
      } else pairs.set(key, { from, to, bytes, age: staleness, directed: true });
    }
    let max = 0;
    for (const pair of pairs.values()) max = Math.max(max, pair.bytes);
    const density = Math.sqrt(pairs.size),
      maxWidth = Math.max(1.4, Math.min(8, 40 / density)),
      minWidth = maxWidth / 5,
      opacity = Math.max(0.2, Math.min(0.9, 9 / density));
    edges.parent.setAttribute("stroke-opacity", opacity);
    edges.parent.setAttribute("class", pairs.size > 600 ? "dense" : "");
    for (const [key, edge] of edges)
      if (!pairs.has(key)) {
        edge.path.remove();
        edges.delete(key);
      }
    for (const [key, pair] of pairs) {
      let edge = edges.get(key);
      if (!edge || edge.directed !== pair.directed) {
        edge?.path.remove();
        edge = {
          ...pair,
          path: addSvg(edges.parent, "path", {
            d: edgePath(nodes[pair.from], nodes[pair.to], pair.directed),
          }),
        };
        edges.set(key, edge);
      }
      edge.age = pair.age;
      edge.bytes = pair.bytes;
      const late = roundsLate(pair.age),
        stale = late >= 8 ? 3 : late >= 4 ? 2 : late >= 2 ? 1 : 0;
      setClass(edge.path, "e s" + stale + (edge.on ? " on" : ""));
      edge.path.style.strokeWidth = Math.max(minWidth, (maxWidth * pair.bytes) / (max || 1)).toFixed(1);
      if (pair.directed && pairs.size <= 200) edge.path.setAttribute("marker-end", "url(#tip" + stale + ")");
    }
    setText($("width"), max > 0 ? "width: up to " + format.bytes(max) + "/s" : "");
    if (now.edges_in_all > now.edges.length)
      setText(
        $("width"),
        "" + formatCount(now.edges.length) + " of " + formatCount(now.edges_in_all) + " edges",
      );
  };

  // ---- Selection
  let selected = null;
  const select = (peer) => {
    if (selected !== null) {
      rows.get(selected)?.row.classList.remove("on");
      nodes.forEach((n) => n.group.classList.remove("on"));
    }
    selected = peer;
    $("drawing").classList.toggle("picking", peer !== null);
    const neighbours = new Set([peer]);
    for (const edge of edges.values()) {
      edge.on = edge.from === peer || edge.to === peer;
      edge.path.classList.toggle("on", edge.on);
      if (edge.on) neighbours.add(edge.from).add(edge.to);
    }
    if (peer !== null) {
      rows.get(peer)?.row.classList.add("on");
      for (const neighbour of neighbours) nodes[neighbour]?.group.classList.add("on");
      neighbours.delete(peer);
      selectedNeighbours = [...neighbours].sort((a, b) => a - b);
    }
    renderSelection();
  };
  let selectedNeighbours = [];
  const renderSelection = () => {
    if (!now) return;
    const peer = now.peers[selected];
    setText(
      $("selection"),
      peer
        ? "Peer " +
            run.labels[selected] +
            " (" +
            peer.host +
            "), step " +
            formatCount(peer.step) +
            ": " +
            describeState(peer, selected) +
            (selectedNeighbours.length ? ". Connected to " + formatPeers(selectedNeighbours, 12) + "." : ".")
        : "Hover over a peer to see its neighbours.",
    );
  };

  // ---- Peer table
  let blockers = new Map(); // maps each peer that is the root cause of a wait to the peers it blocks
  const findBlockers = () => {
    blockers = new Map();
    if (!now.stalled) return; // waiting for a slow link or a slower peer is no fault
    now.peers.forEach((peer, i) => {
      for (const other of peer.waiting_for || [])
        if (!now.peers[other].waiting_for && now.peers[other].state !== "gone")
          blockers.set(other, [...(blockers.get(other) || []), i]);
    });
  };
  const describeState = (p, peer) => {
    if (blockers.has(peer)) return "blocking " + formatPeers(blockers.get(peer), 2);
    if (p.state === "waiting") {
      const awaited = p.waiting_for.length ? formatPeers(p.waiting_for, 2) : "other peers";
      return "waiting " + formatAge(p.waiting_s) + " for " + awaited;
    }
    if (p.state === "silent") return "silent for " + formatAge(p.heard_s);
    if (p.state === "unheard") return "no report yet";
    if (p.state === "training") return p.phase;
    return p.state;
  };
  const stateOrder = ["silent", "gone", "waiting", "joining", "unheard", "training", "stopped", "finished"];
  const urgency = (p) => (blockers.has(p.peer) ? -1 : stateOrder.indexOf(p.state));
  const colours = {
    silent: "bad",
    gone: "",
    waiting: "wait",
    unheard: "",
    joining: "",
    training: "busy",
    stopped: "",
    finished: "good",
  };
  const columns = [
    ["peer", (p) => p.peer, (p) => String(p.peer), "t"],
    ["name", (p) => p.name, (p) => p.name, "t"],
    ["state", urgency, (p) => describeState(p, p.peer), "t"],
    ["step", (p) => p.step, (p) => formatCount(p.step)],
    ["loss", (p) => p.loss, (p) => orDash(p.loss, format.number)],
    ["step time", (p) => p.step_s, (p) => orDash(p.step_s, formatStepTime)],
    ["waiting", (p) => p.waiting_share, (p) => orDash(p.waiting_share, formatShare)],
    [
      "send rate",
      (p) => p.bytes_per_s,
      (p) => orDash(p.bytes_per_s, (v) => format.bytes(Math.round(v)) + "/s"),
    ],
    ["sent", (p) => p.bytes_sent, (p) => format.bytes(p.bytes_sent)],
    [
      "lag",
      (p) => roundsLate(p.staleness),
      (p) => (run.period ? formatCount(roundsLate(p.staleness)) : "\u2013"),
    ],
  ];
  const MAX_ROWS = 128;
  let sorted = { column: 0, up: true },
    showAll = false,
    rows = new Map();
  const head = document.querySelector("#peers thead tr"),
    body = document.querySelector("#peers tbody");
  columns.forEach(([name, , , align], i) => {
    const cell = document.createElement("th"),
      button = document.createElement("button");
    if (align) cell.className = align;
    button.textContent = name;
    button.addEventListener("click", () => {
      sorted = { column: i, up: sorted.column !== i || !sorted.up };
      renderTable();
    });
    cell.append(button);
    head.append(cell);
  });
  $("more").addEventListener("click", () => {
    showAll = !showAll;
    renderTable();
  });
  const rowFor = (peer) => {
    let cached = rows.get(peer);
    if (cached) return cached;
    const row = document.createElement("tr"),
      cells = columns.map(([, , , align]) => {
        const cell = document.createElement("td"),
          value = document.createElement("span");
        if (align) cell.className = align;
        cell.append(value);
        row.append(cell);
        return value;
      });
    const dot = document.createElement("i"),
      meter = document.createElement("span"),
      part = document.createElement("i");
    cells[2].before(dot);
    meter.className = "meter";
    part.className = "bw";
    meter.append(part);
    cells[6].after(meter);
    row.addEventListener("pointerenter", () => select(peer));
    row.addEventListener("pointerleave", () => select(null));
    rows.set(peer, (cached = { row, cells, dot, part }));
    return cached;
  };
  const renderTable = () => {
    if (!now) return;
    const [, key] = columns[sorted.column],
      sign = sorted.up ? 1 : -1;
    [...head.children].forEach((cell, i) =>
      i === sorted.column
        ? cell.setAttribute("aria-sort", sorted.up ? "ascending" : "descending")
        : cell.removeAttribute("aria-sort"),
    );
    const compare = (a, b) => (a === b ? 0 : a === null ? 1 : b === null ? -1 : a < b ? -sign : sign);
    const order = now.peers
      .map((p, peer) => ({ ...p, peer }))
      .sort((a, b) => compare(key(a), key(b)) || a.peer - b.peer);
    const shown = showAll ? order : order.slice(0, MAX_ROWS);
    shown.forEach((p, i) => {
      const { row, cells, dot, part } = rowFor(p.peer);
      columns.forEach(([, , text], c) => setText(cells[c], text(p)));
      setClass(dot, "dot " + (blockers.has(p.peer) ? "bad" : colours[p.state]));
      part.style.width = formatShare(p.waiting_share || 0).replace(" ", "");
      if (body.children[i] !== row) body.insertBefore(row, body.children[i] || null);
    });
    while (body.children.length > shown.length) body.lastChild.remove();
    body.classList.toggle("many", shown.length > 24);
    $("more").hidden = order.length <= MAX_ROWS;
    setText(
      $("more"),
      showAll ? "Show " + MAX_ROWS + " peers" : "Show all " + formatCount(order.length) + " peers",
    );
  };

  // ---- Summary
  const renderTiles = () => {
    const members = now.peers.filter((p) => !["gone", "joining", "unheard"].includes(p.state));
    const result = now.result || {};
    const values = [
      [
        orDash(result.loss ?? now.loss, format.number),
        Number.isFinite(result.loss) ? "loss, averaged model" : "training loss",
      ],
      [
        orDash(result.accuracy ?? now.accuracy, format.percent),
        Number.isFinite(result.accuracy) ? "accuracy, averaged model" : "accuracy",
      ],
      [
        orDash(result.consensus_distance ?? now.consensus_distance, (v) => String(Number(v.toPrecision(3)))),
        "consensus distance",
      ],
      [orDash(now.step_s, formatStepTime), "per step"],
      [orDash(mean(members, "waiting_share"), formatShare), "of the time waiting"],
      [orDash(mean(members, "bytes_per_s"), (v) => format.bytes(Math.round(v)) + "/s"), "sent per peer"],
      [
        formatCount(members.length) + (members.length < run.peers ? " of " + formatCount(run.peers) : ""),
        run.peers === 1 ? "active peer" : "active peers",
      ],
      [orDash(now.checkpoint_age_s, formatAge), "since the last checkpoint"],
      [orDash(now.failures || null, formatCount), "peer failures"],
      [orDash(now.joins || null, formatCount), "joins"],
    ].filter(([value]) => value !== "\u2013");
    const box = $("tiles");
    while (box.children.length > values.length) box.lastChild.remove();
    values.forEach(([value, name], i) => {
      const tile =
        box.children[i] ||
        box.appendChild(
          Object.assign(document.createElement("div"), {
            className: "tile",
            innerHTML: "<b></b><span></span>",
          }),
        );
      setText(tile.firstChild, value);
      setText(tile.lastChild, name);
    });
  };
  const renderBanner = () => {
    const box = $("banner"),
      pill = $("state");
    let kind = "",
      message = [],
      state = ["busy", now?.phase];
    if (now?.result) {
      [kind, state] = ["good", ["good", "finished"]];
      message = [
        now.end[0].toUpperCase() +
          now.end.slice(1) +
          (now.result.accuracy !== null
            ? ", with an accuracy of " + format.percent(now.result.accuracy)
            : "") +
          (now.result.report ? ". Report: " : "."),
        now.result.report,
      ];
    } else if (now?.end) {
      [kind, state, message] = ["bad", ["bad", "stopped early"], ["The run stopped early: " + now.end]];
    } else if (disconnectedAt) {
      const s = Math.round((Date.now() - disconnectedAt) / 1000);
      state = ["", "no connection"];
      if (s >= 2)
        [kind, message] = [
          "wait",
          [
            "No response from the metrics aggregator for " +
              format.seconds(s) +
              ". Reconnecting." +
              (now ? " Showing the last known state." : ""),
          ],
        ];
    } else if (!now) {
      state = ["", "connecting"];
    } else if (now.peers[run.recorder].state === "silent") {
      [kind, message] = [
        "wait",
        [
          "Peer " +
            run.labels[run.recorder] +
            " (the metrics aggregator) has been in the same step for " +
            format.seconds(now.behind_s) +
            ". Data for the other peers is delayed.",
        ],
      ];
    } else if (now.stalled) {
      [kind, state, message] = [
        "wait",
        ["wait", "stalled"],
        [now.stalled[0].toUpperCase() + now.stalled.slice(1)],
      ];
    }
    box.hidden = !message.length;
    setClass(box, "banner " + kind);
    if (box.dataset.message !== message.join("")) {
      box.dataset.message = message.join("");
      box.textContent = message[0] || "";
      if (message[1]) box.append(Object.assign(document.createElement("code"), { textContent: message[1] }));
    }
    setClass(pill, "pill " + state[0]);
    setText(pill, state[1]);
    document.body.classList.toggle("stale", Boolean(disconnectedAt && !now?.end));
  };
  const MAX_TRANSFERS = 4;
  const renderTransfers = () => {
    const items = [];
    now.peers.forEach((peer, i) => {
      if (!peer.activity || items.length === MAX_TRANSFERS) return;
      const textContent = "Peer " + run.labels[i] + " (" + peer.host + ") is " + peer.activity;
      items.push(Object.assign(document.createElement("li"), { textContent }));
    });
    $("transfers").replaceChildren(...items);
    $("transfers").hidden = !items.length;
  };
  const describeTimeLeft = () =>
    (now.phase === "exact start" ? "at least " : "") + format.seconds(now.seconds_left) + " left";
  const renderHeader = () => {
    const done = run.steps ? Math.min(1, now.step / run.steps) : null;
    setText(
      $("when"),
      "step " +
        formatCount(now.step) +
        (run.steps ? " of " + formatCount(run.steps) : "") +
        " \u00b7 " +
        format.seconds(now.seconds) +
        (now.end || now.seconds_left === null ? "" : " \u00b7 " + describeTimeLeft()),
    );
    $("done").style.width = (now.result ? 100 : 100 * (done || 0)).toFixed(1) + "%";
    document.title = (done !== null && !now.end ? Math.floor(100 * done) + " % " : "") + run.name;
  };

  // ---- Event stream
  // EventSource reconnects automatically, except after an HTTP error. A suspended aggregator keeps the
  // connection open, so missing updates also count as a disconnect.
  const listeners = {};
  let events,
    lastUpdate = Date.now(),
    timeoutMs = 5000;
  const connect = () => {
    events = new EventSource("events" + location.search);
    for (const name in listeners)
      events.addEventListener(name, (event) => {
        if (name === "now" && !disconnectedAt) timeoutMs = Math.max(5000, 3 * (Date.now() - lastUpdate));
        if (name === "now") lastUpdate = Date.now();
        disconnectedAt = null;
        listeners[name](event.data);
      });
    events.onerror = () => {
      disconnectedAt ??= Date.now();
      renderBanner();
      if (events.readyState === 2) setTimeout(connect, 2000);
    };
  };
  const subscribe = (name, listener) => {
    listeners[name] = listener;
  };
  subscribe("run", (data) => {
    run = JSON.parse(data);
    setText($("name"), run.name);
    $("about").textContent = "";
    for (const part of [
      run.algorithm,
      run.topology,
      run.codec === "none" ? "no compression" : run.codec,
      run.transport,
      formatCount(run.peers) + " peers",
      formatCount(run.parameters) + " parameters",
    ])
      $("about").append(Object.assign(document.createElement("span"), { textContent: part }));
    rows.clear();
    body.textContent = "";
    if (run.peers > MAX_ROWS) sorted = { column: 2, up: true };
    layoutGraph();
  });
  subscribe("now", (data) => {
    now = JSON.parse(data);
    findBlockers();
    renderHeader();
    renderTransfers();
    renderTiles();
    renderGraph();
    renderTable();
    renderSelection();
    renderBanner();
    if (now.end) events.close();
  });
  subscribe("log", (data) => {
    const log = JSON.parse(data).reverse(),
      box = $("log");
    box.textContent = "";
    setText($("no-events"), log.length ? "" : "No incidents.");
    for (const event of log) {
      const item = document.createElement("li"),
        dot = document.createElement("i"),
        time = document.createElement("time");
      dot.className = "dot " + (event.good ? "good" : "bad");
      time.textContent = formatAge(event.seconds);
      item.append(dot, time, event.text);
      box.append(item);
    }
  });
  // Restores the tooltip after the chart under the pointer is redrawn.
  let pointer = null;
  document.addEventListener("pointermove", (event) => {
    if (event.isTrusted) pointer = event;
  });
  subscribe("charts", (data) => {
    $("charts").innerHTML = data;
    $("board").classList.toggle("three", $("charts").children.length > 2);
    attachTooltips($("charts"));
    if (!pointer) return;
    const { clientX, clientY } = pointer;
    const under = document.elementFromPoint(clientX, clientY);
    if (under?.closest("#charts"))
      under.dispatchEvent(new PointerEvent("pointermove", { clientX, clientY, bubbles: true }));
  });
  connect();
  setInterval(() => {
    if (!disconnectedAt && now && !now.end && Date.now() - lastUpdate > timeoutMs)
      disconnectedAt = lastUpdate;
    if (disconnectedAt) renderBanner();
  }, 1000);
})();
