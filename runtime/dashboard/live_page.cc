#include "runtime/dashboard/live_page.h"

#include <string_view>

#include "runtime/report/page_assets.h"

namespace gossamer {
namespace {

// Added to the style sheet of the report.  An edge is the darker the older its last payload is: s0 to s3.
constexpr std::string_view kLiveStyle = R"css(
:root{--s0:#4a8fc7;--s1:#c99a1a;--s2:#d55e00;--s3:#a3123a}
@media (prefers-color-scheme:dark){:root{--s0:#4b90c4;--s1:#e0b53a;--s2:#ff8a3d;--s3:#ff5c7a}}
main,header,footer{max-width:1400px}
header{padding-top:22px}
.top{display:flex;flex-wrap:wrap;align-items:center;gap:4px 14px}
.top h1{margin:0}
.pill{display:inline-flex;align-items:center;gap:7px;font-size:13px;font-weight:600;padding:3px 11px 3px 9px;border-radius:99px;
background:var(--card);white-space:nowrap}
.pill::before,.dot{content:"";display:inline-block;width:9px;height:9px;border-radius:50%;background:var(--soft);flex:none}
.when{color:var(--soft);margin-left:auto;font-size:14px}
.pill.good::before,.dot.good{background:var(--good)}.pill.bad::before,.dot.bad{background:var(--s3)}
.pill.busy::before,.dot.busy{background:var(--c0)}.pill.wait::before,.dot.wait{background:var(--s1)}
.progress{height:5px;border-radius:3px;background:var(--rule);margin:14px 0 0;overflow:hidden}
.progress i{display:block;height:100%;width:0;background:var(--c0);border-radius:3px;transition:width .8s}
.banner{border-radius:10px;padding:10px 16px;margin:16px 0 0;background:var(--card);border-left:4px solid var(--soft);overflow-wrap:anywhere}
.banner.bad{border-color:var(--s3)}.banner.good{border-color:var(--good)}
.banner.wait{border-color:var(--s1);position:fixed;z-index:3;bottom:18px;left:50%;transform:translateX(-50%);width:max-content;
max-width:min(960px,calc(100vw - 28px));margin:0;background:var(--bg);box-shadow:0 0 0 1px var(--strong),0 8px 30px rgb(0 0 0/.25)}
.banner code{font:13px ui-monospace,SFMono-Regular,Menlo,Consolas,"DejaVu Sans Mono",monospace;user-select:all}
.tiles{margin:16px 0 6px}
.stale .tiles,.stale section{opacity:.55}
.tile{flex-basis:112px}
.bar{margin:14px 0 10px}
.board{display:grid;grid-template-columns:minmax(0,4fr) minmax(0,4fr) minmax(0,5fr);gap:14px}
#charts{display:contents}
.board figure{min-width:0;padding-bottom:8px}
.board .plot{height:152px;margin:22px 8px 42px 42px}
#graph{grid-area:1/3/span 2}
#graph svg{display:block;width:100%;flex:1 1 0;min-height:300px;margin:8px 0;overflow:visible}
#drawing{display:flex;flex:1 1 auto;flex-direction:column}
.e{fill:none;stroke:var(--s0);transition:stroke .6s,stroke-width .6s,opacity .2s}
.dense .e{transition:none}
.e.s1{stroke:var(--s1)}.e.s2{stroke:var(--s2)}.e.s3{stroke:var(--s3)}
.tip0{fill:var(--s0)}.tip1{fill:var(--s1)}.tip2{fill:var(--s2)}.tip3{fill:var(--s3)}
.n{cursor:default;transition:opacity .2s}
.n circle{fill:var(--c0);stroke:var(--card);stroke-width:4;transition:fill .4s,stroke .4s}
.n text{fill:#fff;text-anchor:middle;dominant-baseline:central;font-weight:600;pointer-events:none}
.n.waiting circle{fill:var(--card);stroke:var(--s1);stroke-width:5}.n.waiting text{fill:var(--text)}
.n.silent circle,.n.cause circle{fill:var(--s3)}
.n.finished circle{fill:var(--good)}
.n.stopped circle{fill:var(--soft)}
.n.gone circle,.n.unheard circle{fill:var(--card);stroke:var(--strong);stroke-width:3;stroke-dasharray:7 6}
.n.gone text,.n.unheard text{fill:var(--soft)}
@media (prefers-color-scheme:dark){.n text{fill:#111417}}
.host path{fill:none;stroke:var(--strong);stroke-width:1.5px;vector-effect:non-scaling-stroke;stroke-linecap:round}
.host text,.rank{fill:var(--soft);text-anchor:middle;font-size:calc(11.5px*var(--px,2))}
.picking .e:not(.on){opacity:.08!important}.picking .n:not(.on){opacity:.3}
.scale{display:flex;flex-wrap:wrap;gap:2px 14px;color:var(--soft);font-size:12.5px;margin:8px 0 4px}
.scale span{display:inline-flex;align-items:center;gap:6px}
.scale i{width:18px;height:4px;border-radius:2px}
#told{min-height:3em;margin:2px 0 0}
#quiet:empty{display:none}
.log{min-height:254px}
.log figcaption{margin:0}
.log ol{list-style:none;margin:8px -6px 0 0;padding:0 6px 0 0;flex:1 1 0;min-height:0;overflow-y:auto;font-size:13px}
.board:not(.three) .log{grid-column:1/3}
.log li{display:grid;grid-template-columns:9px 80px 1fr;gap:9px;align-items:baseline;padding:4px 0;overflow-wrap:anywhere}
.log li+li{border-top:1px solid var(--rule)}
.log time{color:var(--soft);text-align:right}
#peers{margin-top:14px}
#peers table{font-size:13px}
#peers th,#peers td{padding:6px 12px}
#peers :is(th,td):nth-child(3){width:30%}
#peers th button{all:unset;cursor:pointer}
#peers th button:focus-visible{outline:2px solid var(--c0);outline-offset:2px}
#peers th[aria-sort]{color:var(--text)}
#peers th[aria-sort=ascending] button::after{content:" \2191"}#peers th[aria-sort=descending] button::after{content:" \2193"}
#peers tr.on td{background:var(--card)}
#peers .dot{margin-right:8px}
#peers .meter{width:44px;height:7px;margin:0 0 0 8px;vertical-align:1px}
#more{margin:10px 0;font:inherit;font-size:13px;padding:5px 13px;border:1px solid var(--strong);border-radius:8px;background:none;
color:inherit;cursor:pointer}
.many td{padding-top:3px!important;padding-bottom:3px!important}
@media (max-width:1180px){.board{grid-template-columns:repeat(2,minmax(0,1fr))}#graph{grid-area:2/1/span 2}.board:not(.three) .log{grid-column:2}
#peers :is(th,td):nth-child(3){width:auto}#peers th,#peers td{padding:6px 9px}}
@media (max-width:900px){.tile:nth-child(6){display:none}}
@media (max-width:760px){.board{display:flex;flex-direction:column}.log ol{flex:none;max-height:300px}.log{min-height:0}}
@media (max-width:560px){.when{margin:0;width:100%}.tile{flex-basis:100px}}
)css";

constexpr std::string_view kLiveBody = R"html(
<header><div class="top"><h1 id="name">Gossamer</h1><span class="pill" id="state">connecting</span><span class="when" id="when"></span></div>
<p class="sub" id="about"></p><div class="progress"><i id="done"></i></div></header>
<input class="pick" type="radio" name="x" id="xs" aria-label="steps" checked><input class="pick" type="radio" name="x" id="xt" aria-label="time"
><input class="pick" type="radio" name="x" id="xb" aria-label="bytes">
<main>
<noscript><p class="banner bad">This page needs its script. /state has the same as JSON.</p></noscript>
<p class="banner" id="banner" role="status" hidden></p>
<div class="tiles" id="tiles"></div>
<section><div class="bar"><div class="seg" role="group" aria-label="Horizontal axis"><label for="xs">steps</label><label for="xt">time</label
><label for="xb">bytes</label></div><ul class="legend">
<li data-name="mean of peers"><svg class="s" width="22" height="10" aria-hidden="true"><path class="l m" d="M1 5H21"/></svg>mean of peers</li>
<li data-name="all peers"><svg class="s" width="22" height="10" aria-hidden="true"><path class="a" d="M0 0H22V10H0Z"/></svg>all peers</li></ul></div>
<div class="board" id="board"><div id="charts"></div>
<figure id="graph"><figcaption><b>Who talks to whom</b> <span id="shape"></span></figcaption><div id="drawing"></div>
<div class="scale"><span><i style="background:var(--s0)"></i>fresh</span><span><i style="background:var(--s1)"></i>2</span
><span><i style="background:var(--s2)"></i>4</span><span><i style="background:var(--s3)"></i>8 rounds late</span><span id="width"></span></div>
<p class="note" id="told"></p></figure>
<figure class="log"><figcaption><b>What happened</b></figcaption><p class="note" id="quiet"></p><ol id="log"></ol></figure></div></section>
<div id="peers"><div class="scroll"><table><thead><tr></tr></thead><tbody></tbody></table></div><button id="more" hidden></button></div>
</main>
<footer><p>Step time, waiting and what a peer sends are those of the last seconds. 
Late: how many rounds ago the last payload of its slowest neighbour was due.</p></footer>
)html";

constexpr std::string_view kLiveScript = R"js(
(() => {
'use strict';
const {show, follow} = window.gossamer;
const $ = id => document.getElementById(id);
const SVG = 'http://www.w3.org/2000/svg';
const make = (parent, name, attributes) => {
  const node = document.createElementNS(SVG, name);
  for (const key in attributes) node.setAttribute(key, attributes[key]);
  parent.append(node);
  return node;
};
const put = (node, text) => { if (node.textContent !== text) node.textContent = text; };
const dress = (node, name) => { if (node.getAttribute('class') !== name) node.setAttribute('class', name); };
const or = (v, how) => v === null || v === undefined ? '\u2013' : how(v);
const pace = s => s < 1 ? Number((s * 1000).toPrecision(3)) + ' ms' : show.seconds(s);
const ago = s => s < 60 ? Math.round(s) + ' s' : show.seconds(s);
const share = v => Math.round(100 * v) + ' %';
const count = v => Math.round(v).toLocaleString('en');
const list = (peers, most = 4) => peers.slice(0, most).join(', ') + (peers.length > most ? ', \u2026' : '');
const name = (peers, most) => (peers.length > 1 ? 'peers ' : 'peer ') + list(peers, most);
const mean = (peers, key) => {
  const values = peers.map(p => p[key]).filter(v => v !== null);
  return values.length ? values.reduce((a, b) => a + b) / values.length : null;
};
let run = null, now = null, lost = null;

// ---- The graph
let nodes = [], edges = new Map(), radius = 0, near = 0;
const torus = () => run.topology === 'torus';
// Text keeps its size, whatever that of the drawing.
const fit = new ResizeObserver(([{target}]) => target.style.setProperty('--px', 1 / (target.getScreenCTM()?.a || .5)));
const layout = () => {
  const box = $('drawing'), n = run.peers;
  box.textContent = '';
  nodes = []; edges = new Map();
  put($('shape'), run.topology + (run.period > 1 ? ', last ' + run.period + ' rounds' : ''));
  if (!run.places) { box.textContent = n + ' peers are too many to draw.'; return; }
  let nearest = 1;
  for (let i = 0; i < n; i++) for (let j = 0; j < i; j++)
    nearest = Math.min(nearest, Math.hypot(run.places[i][0] - run.places[j][0], run.places[i][1] - run.places[j][1]));
  const room = run.circle ? 966 / n : 250 / Math.sqrt(n), hosts = run.circle ? hosts_in_a_row() : [];
  radius = Math.max(4, Math.min(room, 374 * nearest, 32));
  const named = radius >= 17, margin = radius + 12 + (hosts.length ? 44 : 0) + (run.circle && !named ? 42 : 0) +
    (torus() ? 30 : 0), span = 1000 - 2 * margin;
  near = nearest * span;
  const heights = run.places.map(([, y]) => margin + y * span), top = Math.min(...heights) - margin;
  const svg = make(box, 'svg', {viewBox: '0 ' + top + ' 1000 ' + (Math.max(...heights) + margin - top), role: 'img',
    'aria-label': 'The graph of the run: ' + run.topology});
  const tips = make(svg, 'defs', {});
  for (let s = 0; s < 4; s++) make(make(tips, 'marker', {id: 'tip' + s, viewBox: '0 0 10 10', refX: 8, refY: 5, markerWidth: 20, markerHeight: 20,
    markerUnits: 'userSpaceOnUse', orient: 'auto'}), 'path', {class: 'tip' + s, d: 'M0 1L10 5L0 9L2.5 5z'});
  fit.disconnect(); fit.observe(svg);
  const lines = make(svg, 'g', {id: 'lines'}), points = make(svg, 'g', {});
  run.places.forEach(([x, y], peer) => {
    const at = {peer, x: margin + x * span, y: margin + y * span};
    at.group = make(points, 'g', {class: 'n unheard'});
    make(at.group, 'circle', {cx: at.x, cy: at.y, r: radius});
    if (named) make(at.group, 'text', {x: at.x, y: at.y + 1, 'font-size': radius * .92}).textContent = peer;
    else if (run.circle && peer % 2 ** Math.max(0, Math.ceil(Math.log2(n / 16))) === 0) {
      const out = (span / 2 + radius + 28) / (span / 2);
      make(points, 'text', {class: 'rank', x: 500 + (at.x - 500) * out, y: 500 + (at.y - 500) * out + 7}).textContent = peer;
    }
    at.group.addEventListener('pointerenter', () => pick(peer));
    at.group.addEventListener('pointerleave', () => pick(null));
    nodes.push(at);
  });
  edges.parent = lines;
  // Around a circle: which peers share a machine.
  hosts.forEach(({host, from, to}, i) => {
    const r = 500 - 36, turn = 2 * Math.PI / n, a = (from - .34) * turn, b = (to + .34) * turn, below = Math.cos((a + b) / 2) < -.01;
    const p = (angle, far) => (500 + Math.sin(angle) * far).toFixed(1) + ' ' + (500 - Math.cos(angle) * far).toFixed(1);
    const arc = (from, to, far, way) => 'M' + p(from, far) + 'A' + far + ' ' + far + ' 0 ' + (b - a > Math.PI ? 1 : 0) + ' ' + way + ' ' + p(to, far);
    const group = make(svg, 'g', {class: 'host'});
    make(group, 'path', {d: arc(a, b, r, 1)});
    // Text runs along the arc, and is never upside down.
    make(tips, 'path', {id: 'host' + i, d: below ? arc(b, a, r + 26, 0) : arc(a, b, r + 11, 1)});
    make(make(group, 'text', {}), 'textPath', {href: '#host' + i, startOffset: '50%'}).textContent =
      host.length * 13 > (b - a) * r ? '' : host;
  });
};
// The machines with the first and the last of their peers; none if there is one machine, or if their peers are scattered.
const hosts_in_a_row = () => {
  const hosts = [];
  run.hosts.forEach((host, peer) => {
    if (hosts.at(-1)?.host === host) hosts.at(-1).to = peer;
    else hosts.push({host, from: peer, to: peer});
  });
  return hosts.length > 1 && hosts.length <= 32 && new Set(run.hosts).size === hosts.length ? hosts : [];
};
// Between neighbours on a circle an edge follows the rim, and the longer others are, the more they bend towards the middle.
const curve = (a, b, one) => {
  const dx = b.x - a.x, dy = b.y - a.y, length = Math.hypot(dx, dy) || 1;
  let x = (a.x + b.x) / 2, y = (a.y + b.y) / 2;
  if (run.circle) {
    const rim = Math.hypot(a.x - 500, a.y - 500), middle = Math.hypot(x - 500, y - 500);
    const pull = length < 1.01 * near ? run.peers > 3 ? 2 * (middle - rim) / middle : 0 : .22 * Math.max(0, Math.min(1, length / rim - .8));
    x += (500 - x) * pull; y += (500 - y) * pull;
  } else if (torus() && length > 1.5 * near && Math.min(Math.abs(dx), Math.abs(dy)) < 1) {
    // It leaves the grid on one side, and comes back on the other.
    const stub = (p, way) => 'M' + (p.x + way * dx / length * radius) + ' ' + (p.y + way * dy / length * radius) +
      'L' + (p.x + way * dx / length * (radius + 26)) + ' ' + (p.y + way * dy / length * (radius + 26));
    return stub(a, -1) + stub(b, 1);
  } else if (one) {
    x += dy * .08; y -= dx * .08;
  }
  const from = (p, far) => { const l = Math.hypot(x - p.x, y - p.y) || 1; return [p.x + (x - p.x) / l * far, p.y + (y - p.y) / l * far]; };
  const p = v => v.map(c => c.toFixed(1)).join(' ');
  return 'M' + p(from(a, radius)) + 'Q' + p([x, y]) + ' ' + p(from(b, radius + (one ? 5 : 0)));
};
// A schedule comes back to an edge only after its period.
const rounds_late = staleness => run.period ? Math.max(0, staleness - run.period + 1) : 0;
const graph = () => {
  if (!nodes.length) return;
  now.peers.forEach((peer, i) => dress(nodes[i].group, 'n ' + (held.has(i) ? 'cause' : peer.state) + (picked === i ? ' on' : '')));
  const pairs = new Map();
  for (const [from, to, bytes, staleness] of now.edges) {
    const key = Math.min(from, to) + ' ' + Math.max(from, to), pair = pairs.get(key);
    if (pair) { pair.bytes += bytes; pair.old = Math.max(pair.old, staleness); pair.one = false; }
    else pairs.set(key, {from, to, bytes, old: staleness, one: true});
  }
  let most = 0;
  for (const pair of pairs.values()) most = Math.max(most, pair.bytes);
  const crowd = Math.sqrt(pairs.size), full = Math.max(1.4, Math.min(8, 40 / crowd)), least = full / 5, opacity = Math.max(.2, Math.min(.9, 9 / crowd));
  edges.parent.setAttribute('stroke-opacity', opacity);
  edges.parent.setAttribute('class', pairs.size > 600 ? 'dense' : '');
  for (const [key, edge] of edges) if (!pairs.has(key)) { edge.path.remove(); edges.delete(key); }
  for (const [key, pair] of pairs) {
    let edge = edges.get(key);
    if (!edge || edge.one !== pair.one) {
      edge?.path.remove();
      edge = {...pair, path: make(edges.parent, 'path', {d: curve(nodes[pair.from], nodes[pair.to], pair.one)})};
      edges.set(key, edge);
    }
    edge.old = pair.old; edge.bytes = pair.bytes;
    const late = rounds_late(pair.old), stale = late >= 8 ? 3 : late >= 4 ? 2 : late >= 2 ? 1 : 0;
    dress(edge.path, 'e s' + stale + (edge.on ? ' on' : ''));
    edge.path.style.strokeWidth = Math.max(least, full * pair.bytes / most).toFixed(1);
    if (pair.one && pairs.size <= 200) edge.path.setAttribute('marker-end', 'url(#tip' + stale + ')');
  }
  put($('width'), most > 0 ? 'width: up to ' + show.bytes(most) + '/s' : '');
  if (now.edges_in_all > now.edges.length) put($('width'), '' + count(now.edges.length) + ' of ' + count(now.edges_in_all) + ' edges');
};

// ---- A peer under the pointer
let picked = null;
const pick = peer => {
  if (picked !== null) { rows.get(picked)?.row.classList.remove('on'); nodes.forEach(n => n.group.classList.remove('on')); }
  picked = peer;
  $('drawing').classList.toggle('picking', peer !== null);
  const partners = new Set([peer]);
  for (const edge of edges.values()) {
    edge.on = edge.from === peer || edge.to === peer;
    edge.path.classList.toggle('on', edge.on);
    if (edge.on) partners.add(edge.from).add(edge.to);
  }
  if (peer !== null) {
    rows.get(peer)?.row.classList.add('on');
    for (const partner of partners) nodes[partner]?.group.classList.add('on');
    partners.delete(peer);
    picked_partners = [...partners].sort((a, b) => a - b);
  }
  tell();
};
let picked_partners = [];
const tell = () => {
  if (!now) return;
  const peer = now.peers[picked];
  put($('told'), peer ? 'Peer ' + picked + ' on ' + peer.host + ', round ' + count(peer.round) + ': ' + doing(peer, picked) +
    (picked_partners.length ? '. Talks to ' + name(picked_partners, 12) + '.' : '.') : 'Point at a peer to see whom it talks to.');
};

// ---- The table
let held = new Map();  // peers that keep others waiting and do not wait themselves, with those others
const find_held = () => {
  held = new Map();
  now.peers.forEach((peer, i) => {
    for (const other of peer.waiting_for || [])
      if (!now.peers[other].waiting_for && now.peers[other].state !== 'gone') held.set(other, [...(held.get(other) || []), i]);
  });
};
const doing = (p, peer) => held.has(peer) ? 'keeps ' + name(held.get(peer), 2) + ' waiting'
  : p.state === 'waiting' ? 'waits ' + ago(p.waiting_s) + ' for ' + (p.waiting_for.length ? name(p.waiting_for, 2) : 'the others')
  : p.state === 'silent' ? 'silent for ' + ago(p.heard_s) : p.state === 'unheard' ? 'not heard yet' : p.state;
const badness = {silent: 0, gone: 1, waiting: 2, unheard: 3, training: 4, stopped: 5, finished: 6};
const colours = {silent: 'bad', gone: '', waiting: 'wait', unheard: '', training: 'busy', stopped: '', finished: 'good'};
const columns = [
  ['peer', p => p.peer, p => String(p.peer), 't'],
  ['host', p => p.host, p => p.host, 't'],
  ['state', p => held.has(p.peer) ? -1 : badness[p.state], p => doing(p, p.peer), 't'],
  ['step', p => p.step, p => count(p.step)],
  ['loss', p => p.loss, p => or(p.loss, show.number)],
  ['step time', p => p.step_s, p => or(p.step_s, pace)],
  ['waiting', p => p.waiting_share, p => or(p.waiting_share, share)],
  ['sends', p => p.bytes_per_s, p => or(p.bytes_per_s, v => show.bytes(Math.round(v)) + '/s')],
  ['sent', p => p.bytes_sent, p => show.bytes(p.bytes_sent)],
  ['late', p => rounds_late(p.staleness), p => run.period ? count(rounds_late(p.staleness)) : '\u2013'],
];
const kRows = 128;
let sorted = {column: 0, up: true}, all = false, rows = new Map();
const head = document.querySelector('#peers thead tr'), body = document.querySelector('#peers tbody');
columns.forEach(([name, , , align], i) => {
  const cell = document.createElement('th'), button = document.createElement('button');
  if (align) cell.className = align;
  button.textContent = name;
  button.addEventListener('click', () => { sorted = {column: i, up: sorted.column !== i || !sorted.up}; table(); });
  cell.append(button);
  head.append(cell);
});
$('more').addEventListener('click', () => { all = !all; table(); });
const row_of = peer => {
  let known = rows.get(peer);
  if (known) return known;
  const row = document.createElement('tr'), cells = columns.map(([, , , align]) => {
    const cell = document.createElement('td'), value = document.createElement('span');
    if (align) cell.className = align;
    cell.append(value);
    row.append(cell);
    return value;
  });
  const dot = document.createElement('i'), meter = document.createElement('span'), part = document.createElement('i');
  cells[2].before(dot);
  meter.className = 'meter'; part.className = 'bw';
  meter.append(part); cells[6].after(meter);
  row.addEventListener('pointerenter', () => pick(peer));
  row.addEventListener('pointerleave', () => pick(null));
  rows.set(peer, known = {row, cells, dot, part});
  return known;
};
const table = () => {
  if (!now) return;
  const [, key] = columns[sorted.column], sign = sorted.up ? 1 : -1;
  [...head.children].forEach((cell, i) => i === sorted.column ? cell.setAttribute('aria-sort', sorted.up ? 'ascending' : 'descending')
    : cell.removeAttribute('aria-sort'));
  const compare = (a, b) => a === b ? 0 : a === null ? 1 : b === null ? -1 : a < b ? -sign : sign;
  const order = now.peers.map((p, peer) => ({...p, peer})).sort((a, b) => compare(key(a), key(b)) || a.peer - b.peer);
  const shown = all ? order : order.slice(0, kRows);
  shown.forEach((p, i) => {
    const {row, cells, dot, part} = row_of(p.peer);
    columns.forEach(([, , text], c) => put(cells[c], text(p)));
    dress(dot, 'dot ' + (held.has(p.peer) ? 'bad' : colours[p.state]));
    part.style.width = share(p.waiting_share || 0).replace(' ', '');
    if (body.children[i] !== row) body.insertBefore(row, body.children[i] || null);
  });
  while (body.children.length > shown.length) body.lastChild.remove();
  body.classList.toggle('many', shown.length > 24);
  $('more').hidden = order.length <= kRows;
  put($('more'), all ? 'Show ' + kRows + ' peers' : 'Show all ' + count(order.length) + ' peers');
};

// ---- The rest
const tiles = () => {
  const here = now.peers.filter(p => p.state !== 'gone' && p.state !== 'unheard');
  const result = now.result || {};
  const values = [
    [or(result.loss ?? now.loss, show.number), now.result ? 'loss, mean model' : 'training loss'],
    [or(result.accuracy ?? now.accuracy, show.percent), now.result ? 'accuracy, mean model' : 'accuracy'],
    [or(result.consensus_distance ?? now.consensus_distance, v => String(Number(v.toPrecision(3)))), 'consensus distance'],
    [or(mean(here, 'step_s'), pace), 'per step'],
    [or(mean(here, 'waiting_share'), share), 'of the time waiting'],
    [or(mean(here, 'bytes_per_s'), v => show.bytes(Math.round(v)) + '/s'), 'sent by each peer'],
    [count(here.length) + (here.length < run.peers ? ' of ' + count(run.peers) : ''), run.peers === 1 ? 'peer takes part' : 'peers take part'],
  ].filter(([value, name]) => value !== '\u2013' || !name.startsWith('accuracy'));
  const box = $('tiles');
  while (box.children.length > values.length) box.lastChild.remove();
  values.forEach(([value, name], i) => {
    const tile = box.children[i] || box.appendChild(Object.assign(document.createElement('div'),
      {className: 'tile', innerHTML: '<b></b><span></span>'}));
    put(tile.firstChild, value); put(tile.lastChild, name);
  });
};
const banner = () => {
  const box = $('banner'), pill = $('state');
  let kind = '', said = [], state = ['busy', 'training'];
  if (now?.result) {
    [kind, state] = ['good', ['good', 'ended']];
    said = [now.end[0].toUpperCase() + now.end.slice(1) +
      (now.result.accuracy !== null ? ', with an accuracy of ' + show.percent(now.result.accuracy) : '') +
      (now.result.report ? '. The report: ' : '.'), now.result.report];
  } else if (now?.end) {
    [kind, state, said] = ['bad', ['bad', 'ended early'], ['The run has ended before its time: ' + now.end]];
  } else if (lost) {
    const s = Math.round((Date.now() - lost) / 1000);
    state = ['', 'no connection'];
    if (s >= 2) [kind, said] = ['wait', ['The recorder has not answered for ' + show.seconds(s) + '. This page tries again by itself' +
      (now ? ', and shows what was known before.' : '.')]];
  } else if (!now) {
    state = ['', 'connecting'];
  } else if (now.behind_s > 0) {
    [kind, said] = ['wait', ['Peer ' + run.recorder + ', the recorder, has been in one step for ' + show.seconds(now.behind_s) +
      '. The others are shown as they were before it.']];
  } else if (now.stalled) {
    [kind, state, said] = ['wait', ['wait', 'stalled'], [now.stalled[0].toUpperCase() + now.stalled.slice(1)]];
  }
  box.hidden = !said.length;
  dress(box, 'banner ' + kind);
  if (box.dataset.said !== said.join('')) {
    box.dataset.said = said.join('');
    box.textContent = said[0] || '';
    if (said[1]) box.append(Object.assign(document.createElement('code'), {textContent: said[1]}));
  }
  dress(pill, 'pill ' + state[0]);
  put(pill, state[1]);
  document.body.classList.toggle('stale', Boolean(lost && !now?.end));
};
const header = () => {
  const done = run.steps ? Math.min(1, now.step / run.steps) : null;
  put($('when'), 'step ' + count(now.step) + (run.steps ? ' of ' + count(run.steps) : '') + ' \u00b7 ' + show.seconds(now.seconds) +
    (now.end || now.seconds_left === null ? '' : ' \u00b7 ' + show.seconds(now.seconds_left) + ' left'));
  $('done').style.width = (now.result ? 100 : 100 * (done || 0)).toFixed(1) + '%';
  document.title = (done !== null && !now.end ? Math.floor(100 * done) + ' % ' : '') + run.name;
};

// The browser connects again by itself, unless it takes a refusal for final.  A paused recorder keeps the connection, but is silent.
const listeners = {};
let events, heard = Date.now(), silence = 5000;
const connect = () => {
  events = new EventSource('events' + location.search);
  for (const name in listeners) events.addEventListener(name, event => {
    if (name === 'now' && !lost) silence = Math.max(5000, 3 * (Date.now() - heard));
    if (name === 'now') heard = Date.now();
    lost = null;
    listeners[name](event.data);
  });
  events.onerror = () => {
    lost ??= Date.now();
    banner();
    if (events.readyState === 2) setTimeout(connect, 2000);
  };
};
const hear = (name, what) => { listeners[name] = what; };
hear('run', data => {
  run = JSON.parse(data);
  put($('name'), run.name);
  $('about').textContent = '';
  for (const part of [run.algorithm, run.topology, run.codec === 'none' ? 'no compression' : run.codec, run.transport, count(run.peers) + ' peers',
    count(run.parameters) + ' parameters']) $('about').append(Object.assign(document.createElement('span'), {textContent: part}));
  rows.clear(); body.textContent = '';
  if (run.peers > kRows) sorted = {column: 2, up: true};
  layout();
});
hear('now', data => {
  now = JSON.parse(data);
  find_held(); header(); tiles(); graph(); table(); tell(); banner();
  if (now.end) events.close();
});
hear('log', data => {
  const log = JSON.parse(data).reverse(), box = $('log');
  box.textContent = '';
  put($('quiet'), log.length ? '' : 'No peer has stalled, died or returned.');
  for (const event of log) {
    const item = document.createElement('li'), dot = document.createElement('i'), time = document.createElement('time');
    dot.className = 'dot ' + (event.good ? 'good' : 'bad');
    time.textContent = ago(event.seconds);
    item.append(dot, time, event.text);
    box.append(item);
  }
});
// The pointer may rest on a chart that is drawn anew.
let pointer = null;
document.addEventListener('pointermove', event => { if (event.isTrusted) pointer = event; });
hear('charts', data => {
  $('charts').innerHTML = data;
  $('board').classList.toggle('three', $('charts').children.length > 2);
  follow($('charts'));
  if (!pointer) return;
  const {clientX, clientY} = pointer;
  const under = document.elementFromPoint(clientX, clientY);
  if (under?.closest('#charts')) under.dispatchEvent(new PointerEvent('pointermove', {clientX, clientY, bubbles: true}));
});
connect();
setInterval(() => {
  if (!lost && now && !now.end && Date.now() - heard > silence) lost = heard;
  if (lost) banner();
}, 1000);
})();
)js";

}  // namespace

std::string live_page() {
  std::string page =
      "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" "
      "content=\"width=device-width,initial-scale=1\"><meta http-equiv=\"Content-Security-Policy\" "
      "content=\"default-src "
      "'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data:; connect-src "
      "'self'\"><link "
      "rel=\"icon\" href=\"data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 "
      "16'%3E%3Cpath "
      "d='M4 4L12 6L7 12z' fill='none' stroke='%233596c9' stroke-width='1.5'/%3E%3Cg "
      "fill='%230072b2'%3E%3Ccircle cx='4' "
      "cy='4' r='3'/%3E%3Ccircle cx='12' cy='6' r='3'/%3E%3Ccircle cx='7' cy='12' "
      "r='3'/%3E%3C/g%3E%3C/svg%3E\">"
      "<title>Gossamer</title><style>";
  page += kPageStyle;
  page += kLiveStyle;
  page += "</style></head><body>";
  page += kLiveBody;
  page += "<script>";
  page += kPageScript;
  page += "</script><script>";
  page += kLiveScript;
  return page + "</script></body></html>\n";
}

}  // namespace gossamer
