// Chart tooltips and legend highlighting.
//
// Values are recovered from the SVG: paths use a 1000 x 1000 view box, and the data attributes of each plot
// hold the axis limits. Names are untrusted and must only be inserted as text.
(() => {
  "use strict";
  const bytes = (v) => {
    const prefixes = ["", "k", "M", "G", "T", "P"];
    let i = 0;
    while (Math.abs(v) >= 999.5 && i < 5) {
      v /= 1000;
      i++;
    }
    const n = i === 0 && Number.isInteger(v) ? String(v) : v.toFixed(v >= 99.95 ? 0 : v >= 9.995 ? 1 : 2);
    return n + " " + prefixes[i] + "B";
  };
  const pad2 = (n) => String(n).padStart(2, "0");
  const format = {
    number: (v) => String(Number(v.toPrecision(4))),
    percent: (v) => (v * 100).toFixed(2) + " %",
    count: (v) => String(Math.round(v)),
    bytes: (v) => bytes(Math.round(v)),
    seconds: (v) => {
      if (v < 59.95) return v.toFixed(v < 9.995 ? 2 : 1) + " s";
      const s = Math.round(v);
      if (s < 3600) return Math.floor(s / 60) + " min " + pad2(s % 60) + " s";
      return Math.floor(s / 3600) + " h " + pad2(Math.floor(s / 60) % 60) + " min";
    },
  };
  const parsePath = (d) => Array.from(d.matchAll(/(-?[\d.]+) (-?[\d.]+)/g), (m) => [+m[1], +m[2]]);
  const SVG = "http://www.w3.org/2000/svg";
  const nearest = (points, x) => {
    let low = 0,
      high = points.length - 1;
    while (high - low > 1) {
      const mid = (low + high) >> 1;
      if (points[mid][0] <= x) low = mid;
      else high = mid;
    }
    return x - points[low][0] <= points[high][0] - x ? low : high;
  };
  // Adds tooltips to all charts under `root`.
  const attachTooltips = (root) => {
    for (const plot of root.querySelectorAll(".plot[data-x]")) {
      const svg = plot.querySelector("svg"),
        data = plot.dataset;
      let series = null,
        tip = null,
        cursor = null,
        dots = [],
        cursorX = null;
      const x = (p) => +data.x0 + (p / 1000) * (data.x1 - data.x0);
      const y = (p) => {
        const v = +data.y0 + (1 - p / 1000) * (data.y1 - data.y0);
        return format[data.y](data.log ? 10 ** v : v);
      };
      const load = () => {
        series = [];
        for (const path of plot.querySelectorAll("path[data-name]"))
          series.push({ path, name: path.dataset.name, points: parsePath(path.getAttribute("d")) });
        // The mean is drawn last, but listed first.
        series.sort((a, b) => b.path.classList.contains("m") - a.path.classList.contains("m"));
        for (const path of plot.querySelectorAll("path[data-band]")) {
          const points = parsePath(path.getAttribute("d")),
            half = points.length / 2;
          series.push({
            path,
            name: path.dataset.band,
            points: points.slice(0, half),
            upper: points.slice(half).reverse(),
          });
        }
        series = series.filter((s) => s.points.length);
      };
      const hide = () => {
        tip?.remove();
        cursor?.remove();
        dots.forEach((d) => d.remove());
        tip = cursor = cursorX = null;
        dots = [];
      };
      const showTooltip = (px) => {
        if (!series) load();
        if (!series.length) return;
        const longest = series.reduce((a, b) => (b.points.length > a.points.length ? b : a)).points;
        const px0 = longest[nearest(longest, px)][0];
        if (cursorX === px0) return;
        hide();
        cursorX = px0;
        cursor = document.createElementNS(SVG, "line");
        cursor.setAttribute("class", "cursor");
        cursor.setAttribute("x1", cursorX / 10 + "%");
        cursor.setAttribute("x2", cursorX / 10 + "%");
        cursor.setAttribute("y2", "100%");
        svg.append(cursor);
        tip = document.createElement("div");
        tip.className = "tip";
        const head = document.createElement("b");
        head.textContent = (data.x === "count" ? "step " : "") + format[data.x](x(cursorX));
        tip.append(head);
        for (const s of series) {
          const i = nearest(s.points, cursorX),
            p = s.points[i];
          if (Math.abs(p[0] - cursorX) > 60) continue;
          const row = document.createElement("div"),
            name = document.createElement("span"),
            value = document.createElement("span");
          const swatch = document.createElement("i"),
            style = getComputedStyle(s.path);
          swatch.style.background = s.upper ? style.fill : style.stroke;
          name.append(swatch, s.name);
          value.textContent = s.upper ? y(p[1]) + " \u2013 " + y(s.upper[i][1]) : y(p[1]);
          row.append(name, value);
          tip.append(row);
          if (s.upper) continue;
          const dot = document.createElementNS(SVG, "circle");
          dot.setAttribute("cx", p[0] / 10 + "%");
          dot.setAttribute("cy", p[1] / 10 + "%");
          dot.setAttribute("r", 4);
          dot.style.fill = style.stroke;
          dot.style.pointerEvents = "none";
          svg.append(dot);
          dots.push(dot);
        }
        plot.append(tip);
        const width = plot.clientWidth,
          left = (cursorX / 1000) * width;
        const preferred = left > width / 2 ? left - tip.offsetWidth - 14 : left + 14;
        tip.style.left = Math.max(-36, Math.min(preferred, width - tip.offsetWidth + 8)) + "px";
      };
      const onPointer = (e) => {
        const box = svg.getBoundingClientRect();
        showTooltip(Math.max(0, Math.min(1000, ((e.clientX - box.left) / box.width) * 1000)));
      };
      plot.addEventListener("pointermove", onPointer);
      plot.addEventListener("pointerdown", onPointer);
      plot.addEventListener("pointerleave", hide);
      svg.addEventListener("blur", hide);
      svg.addEventListener("keydown", (e) => {
        const step = { ArrowLeft: -1, ArrowRight: 1 }[e.key];
        if (e.key === "Escape") hide();
        if (!step) return;
        e.preventDefault();
        if (!series) load();
        if (!series.length) return;
        const longest = series.reduce((a, b) => (b.points.length > a.points.length ? b : a)).points;
        const i = cursorX === null ? (step > 0 ? 0 : longest.length - 1) : nearest(longest, cursorX) + step;
        showTooltip(longest[Math.max(0, Math.min(longest.length - 1, i))][0]);
      });
    }
  };
  attachTooltips(document);
  for (const item of document.querySelectorAll(".legend li")) {
    const charts = item.closest("section");
    const highlight = (on) =>
      charts
        .querySelectorAll(".s path")
        .forEach((p) =>
          p.classList.toggle(
            "dim",
            on && p.dataset.name !== item.dataset.name && p.dataset.band !== item.dataset.name,
          ),
        );
    item.addEventListener("pointerenter", () => highlight(true));
    item.addEventListener("pointerleave", () => highlight(false));
  }
  window.gossamer = { format, attachTooltips }; // used by dashboard.js
})();
