// Live updates, charts, form submission and the theme switch. The server renders everything else.
(() => {
  "use strict";

  const REFRESH_INTERVAL_MS = 2000;
  // A frozen instance accepts connections but never responds.
  const REFRESH_TIMEOUT_MS = 8000;
  const SUBMIT_TIMEOUT_MS = 130000;
  const RECONNECT_INTERVAL_MS = 500;
  const CHART_HEIGHT = 150;
  const WHOLE_STEPS = Array.from({ length: 12 }, (_, power) => [1, 2, 5].map((it) => it * 10 ** power)).flat();

  const root = document.documentElement;
  const byId = (id) => document.getElementById(id);
  const sleep = (millis) => new Promise((resolve) => setTimeout(resolve, millis));
  const parse = (html) => new DOMParser().parseFromString(html, "text/html");

  let shownProblem = "";

  function showProblem(text, links = []) {
    // A screen reader would announce an unchanged text again.
    if (shownProblem === text) return;
    shownProblem = text;
    byId("connection").textContent = text;
    if (links.length > 0) byId("connection").append(" Try another instance:", ...links);
  }

  // Only some pages list the other instances, so the tab remembers them for all pages.
  function rememberConsoles() {
    const links = byId("other-consoles")?.querySelectorAll("a");
    if (links) sessionStorage.setItem("consoles", JSON.stringify([...links].map((it) => [it.text, it.href])));
  }

  function otherConsoles() {
    const known = JSON.parse(sessionStorage.getItem("consoles") ?? "[]");
    return known.map(([text, href]) => Object.assign(document.createElement("a"), { text, href }));
  }

  // Theme

  const prefersDark = matchMedia("(prefers-color-scheme: dark)");
  const systemTheme = () => (prefersDark.matches ? "dark" : "light");

  function applyTheme() {
    root.dataset.theme = localStorage.getItem("theme") ?? systemTheme();
    for (const chart of charts.values()) chart.redraw(false);
  }

  function switchTheme() {
    const theme = root.dataset.theme === "dark" ? "light" : "dark";
    if (theme === systemTheme()) localStorage.removeItem("theme");
    else localStorage.setItem("theme", theme);
    applyTheme();
  }

  // Charts. An element with an id and a `data-chart` attribute holds this JSON:
  // {"times": [Unix seconds], "series": [{"label": text, "values": [number or null]}]}
  // It may also have "unit": "ms", "bytes" or "count", "range": [from, until], and vertical
  // "marks": [{"time": Unix seconds, "planned": boolean}].

  const charts = new Map();
  const colour = (name) => () => getComputedStyle(root).getPropertyValue(name);
  const clockTime = (seconds) => new Date(seconds * 1000).toISOString().slice(11, 19);
  const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

  const digits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
  const definitions = new WeakMap();

  function formatValue(value, unit) {
    if (unit === "ms") return value < 1000 ? `${digits.format(value)} ms` : `${digits.format(value / 1000)} s`;
    if (unit !== "bytes") return compact.format(value);
    const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), 4);
    return `${digits.format(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
  }

  function formatTicks(chart, ticks) {
    const span = chart.scales.x.max - chart.scales.x.min;
    const [start, end] = span > 172800 ? [5, 10] : span > 300 ? [11, 16] : [11, 19];
    return ticks.map((seconds) => new Date(seconds * 1000).toISOString().slice(start, end));
  }

  function drawMarks({ ctx, bbox, valToPos }, marks = []) {
    ctx.save();
    ctx.lineWidth = devicePixelRatio;
    // In a long range, a planned switch would cover the failover that precedes it.
    for (const { time, planned } of [...marks].sort((a, b) => b.planned - a.planned)) {
      const x = Math.round(Math.min(valToPos(time, "x", true), bbox.left + bbox.width - 1));
      ctx.strokeStyle = colour(planned ? "--muted" : "--bad")();
      ctx.setLineDash(planned ? [4 * devicePixelRatio, 3 * devicePixelRatio] : []);
      ctx.beginPath();
      ctx.moveTo(x, bbox.top);
      ctx.lineTo(x, bbox.top + bbox.height);
      ctx.stroke();
    }
    ctx.restore();
  }

  // A value between two gaps has no line, so it is drawn as a point.
  function isolatedPoints(chart, line) {
    const values = chart.data[line];
    return [...values.keys()].filter((it) => values[it] != null && values[it - 1] == null && values[it + 1] == null);
  }

  function createChart(element, data) {
    const { series, unit } = definitions.get(element);
    const axis = {
      stroke: colour("--muted"),
      font: `11px ${getComputedStyle(element).fontFamily}`,
      ticks: { show: false },
      grid: { stroke: colour("--border"), width: 1 },
    };
    // Without a cursor, the legend shows the latest values.
    const legend = (format) => (chart, hovered, line, index) => {
      const shown = index === null ? chart.data[line].at(-1) : hovered;
      return shown == null ? "–" : format(shown);
    };
    const value = legend((shown) => formatValue(shown, unit));
    const lines = series.map(({ label }, index) => {
      const stroke = colour(`--series-${index + 1}`);
      const points = { show: false, filter: isolatedPoints, size: 4, fill: stroke };
      return { label, value, stroke, fill: () => `${stroke()}14`, width: 1.5, points };
    });
    const options = {
      width: element.clientWidth,
      height: CHART_HEIGHT,
      series: [{ label: "At", value: legend(clockTime) }, ...lines],
      tzDate: (seconds) => uPlot.tzDate(new Date(seconds * 1000), "UTC"),
      hooks: { draw: [(chart) => drawMarks(chart, definitions.get(element).marks)] },
      cursor: { y: false, drag: { x: false } },
      scales: {
        x: { range: (_chart, min, max) => definitions.get(element).range ?? [min, max] },
        y: { range: (_chart, _min, max) => [0, Math.max(max * 1.15, 1)] },
      },
      axes: [
        { ...axis, size: 24, space: 80, grid: { show: false }, values: formatTicks },
        {
          ...axis,
          size: unit === "ms" || unit === "bytes" ? 62 : 40,
          values: (_, ticks) => ticks.map((tick) => formatValue(tick, unit)),
          ...(unit === "bytes" && { incrs: Array.from({ length: 50 }, (_, power) => 2 ** power) }),
          ...(unit === "count" && { incrs: WHOLE_STEPS }),
        },
      ],
    };
    return new uPlot(options, data, element);
  }

  function drawCharts() {
    for (const [element, chart] of charts) {
      if (element.isConnected) continue;
      chart.destroy();
      charts.delete(element);
    }
    for (const element of document.querySelectorAll("[data-chart]")) {
      definitions.set(element, JSON.parse(element.dataset.chart));
      const { times, series } = definitions.get(element);
      const data = [times, ...series.map(({ values }) => values)];
      if (!charts.has(element)) charts.set(element, createChart(element, data));
      charts.get(element).setSize({ width: element.clientWidth, height: CHART_HEIGHT });
      charts.get(element).setData(data);
    }
  }

  // Live updates. The page is fetched again, and each element with an id and a `data-live`
  // attribute is updated in place. Polling keeps no state on the server, so any instance can respond.

  let isPaused = false;
  let updatedAt = Date.now();
  const liveRegions = () => [...document.querySelectorAll("[data-live]")];

  const morphCallbacks = {
    // uPlot owns the content of a chart.
    beforeNodeMorphed(current, next) {
      if (!charts.has(current)) return true;
      current.dataset.chart = next.dataset.chart;
      return false;
    },
    beforeAttributeUpdated: (name) => name !== "open",
  };

  // Resolves to the status and the document, or to null if no instance responds.
  async function fetchPage(url) {
    try {
      const response = await fetch(url, {
        headers: { "X-Console-Refresh": "1" },
        signal: AbortSignal.timeout(REFRESH_TIMEOUT_MS),
      });
      return { status: response.status, page: parse(await response.text()) };
    } catch {
      return null;
    }
  }

  // A total outage also closes the web port, so the last response usually says "Healthy".
  function showUnknownHealth() {
    const health = byId("health");
    if (!health || health.classList.contains("stale")) return;
    health.classList.remove("ok", "warn", "bad", "info");
    health.classList.add("stale");
    const label = Object.assign(document.createElement("strong"), { textContent: "Health unknown" });
    health.replaceChildren(label);
    for (const badge of document.querySelectorAll("#topology .tile .badge")) badge.textContent = "unknown";
  }

  async function refresh() {
    const result = await fetchPage(location.href);
    if (result?.status !== 200) {
      const reason = result?.page.getElementById("error-message")?.textContent;
      const since = clockTime(updatedAt / 1000);
      const text = `Reconnecting: ${reason ?? "the server does not respond"}. This page is from ${since} UTC.`;
      showProblem(text, otherConsoles());
      root.classList.add("disconnected");
      showUnknownHealth();
      return;
    }
    for (const region of liveRegions()) {
      const next = result.page.getElementById(region.id);
      // This is another page: the session has ended, or an error has cleared.
      if (!next) return location.reload();
      Idiomorph.morph(region, next, { callbacks: morphCallbacks });
    }
    updatedAt = Date.now();
    showProblem("");
    root.classList.remove("disconnected");
    rememberConsoles();
    drawCharts();
  }

  async function refreshWhileLive() {
    while (liveRegions().length > 0) {
      byId("live")?.removeAttribute("hidden");
      await sleep(REFRESH_INTERVAL_MS);
      if (!isPaused && !document.hidden) await refresh();
    }
    byId("live")?.setAttribute("hidden", "");
  }

  function switchLive() {
    isPaused = !isPaused;
    byId("live").textContent = isPaused ? "Paused" : "Live";
    byId("live").classList.toggle("paused", isPaused);
  }

  // Forms. During a failover, the browser's own submission would end on its error page and lose
  // the input. An action such as a handover even causes one.

  async function submit(form, button) {
    const response = await fetch(form.getAttribute("action") ?? location.href, {
      method: "POST",
      headers: { "X-Console-Submit": "1" },
      body: new URLSearchParams(new FormData(form, button)),
      signal: AbortSignal.timeout(SUBMIT_TIMEOUT_MS),
    });
    const destination = response.headers.get("Location");
    if (destination) return openWhenAvailable(destination);
    const page = parse(await response.text());
    const error = page.getElementById("error");
    if (error) {
      showProblem([...error.querySelectorAll("p")].map((line) => line.textContent).join("; "));
    } else {
      shownProblem = "";
      byId("main").replaceChildren(...page.getElementById("main").childNodes);
      // The error is above the fields, and the button may be a screen below it.
      scrollTo(0, 0);
      (byId("main").querySelector("[aria-invalid], [type=password]") ?? byId("main")).focus();
    }
  }

  async function openWhenAvailable(url) {
    while (((await fetchPage(url))?.status ?? 503) >= 502) {
      showProblem("The request was accepted. Waiting for an instance to respond at this address.");
      await sleep(RECONNECT_INTERVAL_MS);
    }
    location.assign(url);
  }

  async function onSubmit(event) {
    const form = event.target;
    if (form.getAttribute("method") !== "post") return;
    event.preventDefault();
    if (form.ariaBusy) return;
    form.ariaBusy = "true";
    try {
      await submit(form, event.submitter);
    } catch {
      showProblem("The server did not respond, and the request may have taken effect. You can send it again.");
    }
    form.ariaBusy = null;
  }

  // Before the first paint, so that a dark page does not flash.
  applyTheme();
  prefersDark.addEventListener("change", applyTheme);
  addEventListener("submit", onSubmit);
  addEventListener("resize", drawCharts);
  addEventListener("beforeunload", () => root.classList.add("loading"));
  addEventListener("pageshow", () => root.classList.remove("loading"));
  addEventListener("DOMContentLoaded", () => {
    byId("theme")?.addEventListener("click", switchTheme);
    byId("live")?.addEventListener("click", switchLive);
    rememberConsoles();
    drawCharts();
    refreshWhileLive();
  });
})();
