const EVERY = 2000;
const POLICIES_EVERY = 10000;
// Entries of a list that are shown until somebody wants all.
const SHOWN = 8;

const opened = new Set();
const drawn = new Map();
let last = null;
let heard = Date.now();

// Draws a part anew if it has changed: what somebody has selected there stays selected.
function draw(id, data, content) {
  const text = JSON.stringify([data, opened.has(id)]);
  if (drawn.get(id) !== text) {
    drawn.set(id, text);
    get(id).replaceChildren(...[content()].flat().filter((it) => it !== null));
  }
}

// The first entries of a list, and a way to the others.
function some(id, list, entry) {
  const all = opened.has(id) || list.length <= SHOWN;
  const shown = (all ? list : list.slice(0, SHOWN)).map(entry);
  if (all) {
    return shown;
  }
  const more = el("button", { type: "button" }, `${list.length - SHOWN} more`);
  more.addEventListener("click", () => {
    opened.add(id);
    show(last);
  });
  return [...shown, el("li", {}, more)];
}

// Three digits or so, with a gap between them and the unit.
function short(number, gap = "") {
  for (const [unit, name] of [[1e12, "T"], [1e9, "G"], [1e6, "M"], [1e3, "k"]]) {
    if (number >= unit) {
      const value = number / unit;
      return `${value < 100 ? value.toFixed(1) : value.toFixed(0)}${gap}${name}`;
    }
  }
  return `${number}${gap}`;
}

const plural = (count, one) => `${count} ${one}${count === 1 ? "" : "s"}`;

// Whoever is at a port sends what comes from there.
function rates(traffic, from, to) {
  const line = (word, rate) =>
    el("div", { class: "row small" }, el("span", { class: "quiet" }, word), el("span", { class: "number" }, `${short(rate.bits, " ")}bit/s, ${short(rate.packets)} packets/s`));
  const drops = traffic.drops > 0 ? el("div", { class: "row small warn" }, "dropped", el("span", { class: "number" }, `${short(traffic.drops)} packets/s`)) : null;
  return [line(from, traffic.from), line(to, traffic.to), drops];
}

// How thick the line to somebody is.
function connect(element, traffic) {
  const bits = traffic.from.bits + traffic.to.bits;
  const width = bits > 0 ? Math.min(8, 2 + Math.max(0, Math.log10(bits) - 4)) : 2;
  element.style.setProperty("--width", `${width}px`);
  return element;
}

function pod(it) {
  const idle = it.from.packets + it.to.packets + it.drops === 0;
  const text = { up: "", kernel: "selected by a policy" }[it.state] ?? it.state;
  const bad = it.state === "down";
  const head = el("div", { class: "row" }, el("b", {}, it.name), el("span", { class: bad ? "bad" : "quiet" }, text));
  const card = el("li", { class: bad ? "card fault" : "card" }, head, idle ? [] : rates(it, "sends", "receives"));
  return connect(card, it);
}

// `now` has its traffic, where that is counted.
function node(it, now) {
  const about = [it.node === null ? null : it.address, it.prefixes.join(", ") || null].filter((it) => it !== null);
  const state = it.problem === null ? el("span", { class: "good" }, "healthy") : null;
  const idle = now.from === undefined || now.from.packets + now.to.packets + now.drops === 0;
  const card = el(
    "li",
    { class: it.problem === null ? "card" : "card fault" },
    el("div", { class: "row" }, el("b", {}, it.node ?? it.address), state),
    it.problem === null ? null : el("div", { class: "bad" }, it.problem),
    el("div", { class: "quiet small" }, about.join("; ")),
    idle ? [] : rates(now, "from it", "to it"),
  );
  return idle ? card : connect(card, now);
}

function here(state) {
  const { rates: now, underlay } = state;
  const workers = now.workers.map((it, number) =>
    el(
      "div",
      { class: it.state === "alive" ? "row small" : "row small bad" },
      el("span", { class: "quiet" }, `worker ${number}`),
      el("span", { class: "number" }, it.state === "alive" ? `${it.load} %, ${short(it.packets)} packets/s` : it.state),
    ),
  );
  return [
    el("b", {}, now.node),
    el("div", { class: "quiet small" }, `${underlay.interface} ${underlay.addresses.join(", ")}`),
    rates(now.underlay, "from other nodes", "to other nodes"),
    el("div", { class: "quiet small" }, state.shares),
    workers,
  ].flat();
}

function problem(it) {
  const fix = it.fix === null ? null : el("div", { class: "small" }, `To fix it: ${it.fix}`);
  return el("div", { class: it.not_ready ? "problem" : "problem minor" }, it.text, fix);
}

function drops(list) {
  if (list.length === 0) {
    return el("p", { class: "quiet" }, "Nothing has been dropped.");
  }
  const row = (it) =>
    el(
      "tr",
      {},
      el("td", {}, el("b", { class: it.rate > 0 ? "warn" : "" }, it.reason), el("div", { class: "quiet small" }, it.top_interface === "(all)" ? it.description : `${it.description} Most at ${it.top_interface}.`)),
      el("td", { class: "number" }, short(it.rate)),
      el("td", { class: "number" }, short(it.packets)),
    );
  const titles = el("tr", {}, el("th", {}, "Reason"), el("th", { class: "number" }, "per s"), el("th", { class: "number" }, "total"));
  return el("table", { class: "drops" }, el("thead", {}, titles), el("tbody", {}, list.map(row)));
}

// Places with the same name are one service.
function services(found) {
  if (found === null) {
    return el("p", { class: "quiet" }, "This node does not load-balance Services.");
  }
  const names = new Map();
  for (const it of found.shown) {
    const known = names.get(it.service) ?? { ...it, places: [] };
    known.places.push(`${it.address}/${it.protocol}`);
    names.set(it.service, known);
  }
  const backend = (it, at) => {
    const pod = it.pods?.[at];
    return el("li", {}, pod?.pod ?? at, el("span", { class: "quiet" }, pod?.node ? ` on ${pod.node}` : ""));
  };
  const card = (it) => {
    const more = it.backend_count - it.backends.length;
    const count = it.backend_count === 0 ? el("span", { class: "bad" }, "no backends") : el("span", { class: "quiet" }, plural(it.backend_count, "backend"));
    return el(
      "div",
      { class: "card" },
      el("div", { class: "row" }, el("b", {}, it.service), count),
      el("div", { class: "quiet small" }, it.places.join(", ")),
      el("ul", { class: "small" }, it.backends.map((at) => backend(it, at)), more > 0 ? el("li", { class: "quiet" }, `and ${more} more`) : null),
    );
  };
  // Those that nobody answers for come first.
  const sorted = [...names.values()].sort((one, other) => (one.backend_count > 0) - (other.backend_count > 0));
  const more = found.known - names.size;
  return [
    names.size === 0 ? el("p", { class: "quiet" }, "There are no Services.") : el("div", { class: "services" }, sorted.map(card)),
    more > 0 ? el("p", { class: "quiet" }, `${more} more Services; viaduct services shows all.`) : null,
  ];
}

const REACH = { all: "may connect", some: "to some ports or pods", none: "is denied" };

function policies(found) {
  if (found.error !== undefined) {
    return el("p", { class: "quiet" }, found.error);
  }
  if (found.groups.length === 0) {
    return el("p", { class: "quiet" }, "There are no pods.");
  }
  const row = (cells, from) => {
    const begins = found.groups[from].name;
    const cell = (reach, to) => {
      const text = `${begins} to ${found.groups[to].name}: ${REACH[reach]}`;
      return el("td", { title: text }, el("span", { class: `cell ${reach}` }), el("span", { class: "unseen" }, reach));
    };
    return el("tr", {}, el("th", { scope: "row", title: begins }, `${from + 1} ${begins}`), cells.map(cell));
  };
  const numbers = found.groups.map((it, number) => el("th", { scope: "col", title: it.name }, `${number + 1}`));
  const key = Object.entries(REACH).map(([reach, text]) => el("span", {}, el("span", { class: `cell ${reach}` }), ` ${text}`));
  return [
    el("p", { class: "quiet small" }, `Rows are client ${found.by_namespace ? "namespaces" : "pods"}, and columns are servers.`),
    el("div", { class: "scroll" }, el("table", { class: "matrix" }, el("thead", {}, el("tr", {}, el("td", {}), numbers)), el("tbody", {}, found.rows.map(row)))),
    el("div", { class: "key small" }, key),
    found.omitted > 0 ? el("p", { class: "quiet" }, `${found.omitted} more namespaces`) : null,
  ];
}

function show(state) {
  last = state;
  const { rates: now, nodes } = state;
  get("node").textContent = now.node;
  document.title = `${now.node}: ${now.ready ? "ready" : "not ready"}`;
  get("state").textContent = now.ready ? "ready" : "not ready";
  get("state").className = now.ready ? "good" : "bad";
  get("about").textContent = `viaduct ${now.version}`;
  draw("problems", state.problems, () => state.problems.map(problem));
  draw("here", now, () => here(state));
  get("pods-title").textContent = plural(state.pods, "pod");
  draw("pods", now.pods, () => some("pods", now.pods, pod));
  const bad = nodes.known - nodes.healthy;
  get("nodes-title").textContent = plural(nodes.known, "other node") + (bad > 0 ? `, ${bad} with a problem` : "");
  draw("nodes", [nodes.nodes, now.nodes], () => some("nodes", nodes.nodes, (it, at) => node(it, now.nodes[at])));
  draw("drops", now.drops, () => drops(now.drops));
  draw("services", state.services, () => services(state.services));
  get("main").hidden = false;
}

async function ask(path) {
  const answer = await fetch(path, { signal: AbortSignal.timeout(15000) });
  const said = await answer.json();
  if (path === "state.json" && said.error !== undefined) {
    throw new Error(said.error);
  }
  return said;
}

async function follow(path, every, take) {
  try {
    if (!document.hidden) {
      take(await ask(path));
    }
  } catch (error) {
    if (path === "state.json") {
      get("silence").textContent = `No response for ${Math.round((Date.now() - heard) / 1000)} s: ${error.message}. The data below is stale.`;
      get("silence").hidden = false;
      document.body.classList.add("old");
    }
  }
  setTimeout(() => follow(path, every, take), every);
}

follow("state.json", EVERY, (state) => {
  show(state);
  heard = Date.now();
  get("silence").hidden = true;
  document.body.classList.remove("old");
});
follow("policies.json", POLICIES_EVERY, (found) => draw("policies", found, () => policies(found)));
