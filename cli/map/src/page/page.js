// The filter is in the URL's fragment, so that Back and Reload work. The server draws the picture.

const POLL_MS = 2000;
// Names are 12 px high at this scale. Only the user zooms out further.
const LEGIBLE_SCALE = 0.8;
const [map, world, panel] = ["map", "world", "panel"].map(get);
const drawn = new Map();
const camera = { x: 0, y: 0, scale: 1, fitted: true, least: LEGIBLE_SCALE };
let tab = Math.random();
let view = null;
let selected = null;
let openedHub = null;
let pages = 0;
let hovered = null;
let drag = null;
let dragged = false;
let clicked = null;
let requests = 0;
let pollTimer, typingTimer;

const filter = () => new URLSearchParams(location.hash.slice(1) || document.body.dataset.filter);
const idOf = (element) => element?.closest("[data-id]")?.dataset.id ?? null;
const control = (id) => world.querySelector(`[tabindex][data-id="${id}"]`);

function setFilter(key, ...values) {
  const next = filter();
  next.delete(key);
  if (key === "namespace") next.delete("open");
  values.filter(Boolean).forEach((it) => next.append(key, it));
  location.hash = `${next}` || "all";
}

const addFilter = (key, value) => setFilter(key, ...filter().getAll(key), value);

// Calls `update` only for changed data, which preserves focus and selected text.
function ifChanged(key, data, update) {
  const text = JSON.stringify(data);
  if (drawn.get(key) !== text) {
    drawn.set(key, text);
    update();
  }
}

function button(label, onclick) {
  return Object.assign(el("button", {}, label), { onclick });
}

function moveCamera(x, y, scale = camera.scale, fitted = false) {
  Object.assign(camera, { x, y, scale, fitted });
  world.setAttribute("transform", `translate(${x} ${y}) scale(${scale})`);
  countOffScreen();
}

function countOffScreen() {
  const { left, right, top, bottom } = map.getBoundingClientRect();
  const boxes = [...world.querySelectorAll(".box")].map((it) => it.getBoundingClientRect());
  const { length } = boxes.filter((it) => it.right < left || it.left > right || it.bottom < top || it.top > bottom);
  get("fit").textContent = length ? `Fit (${length} off screen)` : "Fit";
}

function fit(least = camera.least) {
  camera.least = least;
  const [x, y, width, height] = view.bounds;
  const stage = map.getBoundingClientRect();
  const top = get("warnings").offsetHeight;
  const scale = Math.max(least, Math.min(1.4, stage.width / width, (stage.height - top) / height));
  moveCamera(stage.width / 2 - x * scale, (stage.height + top) / 2 - y * scale, scale, true);
}

function zoom(factor, x = map.clientWidth / 2, y = map.clientHeight / 2) {
  const scale = Math.min(4, Math.max(0.1, camera.scale * factor));
  const ratio = scale / camera.scale;
  moveCamera(x - (x - camera.x) * ratio, y - (y - camera.y) * ratio, scale);
}

const pan = (x, y) => moveCamera(camera.x + x, camera.y + y);

// Pans until an element is in view.
function reveal(element) {
  const [it, stage] = [element, map].map((each) => each.getBoundingClientRect());
  const shift = (low, high) => Math.max(0, stage[low] - it[low]) + Math.min(0, stage[high] - it[high]);
  const [x, y] = [shift("left", "right"), shift("top", "bottom")];
  if (x || y) pan(x + 24 * Math.sign(x), y + 24 * Math.sign(y));
}

// Fades everything that is not connected to the selected or hovered item.
function highlight() {
  const current = [selected, hovered].filter(control);
  const near = new Set([...current, ...((selected && view.selected?.near) || [])]);
  for (const { dataset } of world.querySelectorAll(".arrow")) {
    const ids = [dataset.id, ...dataset.ends.split(" ")];
    if (ids.some((it) => current.includes(it))) ids.forEach((it) => near.add(it));
  }
  for (const { classList, dataset } of world.querySelectorAll("[data-id]")) {
    classList.toggle("current", current.includes(dataset.id));
    classList.toggle("faded", near.size > 0 && !near.has(dataset.id));
  }
}

function hover(element) {
  hovered = idOf(element);
  highlight();
}

async function select(id) {
  if (id === null && panel.contains(document.activeElement)) control(selected)?.focus();
  [selected, pages] = [id, 0];
  const width = map.clientWidth;
  if (id === null) panel.hidden = true;
  highlight();
  await refresh();
  if (camera.fitted && map.clientWidth !== width) fit();
  if (control(selected)) reveal(control(selected));
}

// Opens a folded box, and selects any other item.
async function activate(id) {
  const [key, value, hub = null] = view?.folded[id] ?? [];
  openedHub = hub;
  if (key === "open") addFilter(key, value);
  else if (key) setFilter(key, value);
  else await select(id);
}

function showPicture() {
  const focused = idOf(document.activeElement);
  const picture = new DOMParser().parseFromString(view.svg, "image/svg+xml");
  world.replaceChildren(...picture.documentElement.children);
  for (const item of world.querySelectorAll(".box, .label")) {
    item.setAttribute("tabindex", 0);
    item.setAttribute("role", "button");
  }
  // A wide, invisible copy makes a thin line easy to click.
  for (const line of world.querySelectorAll(".line")) {
    line.parentNode.appendChild(line.cloneNode()).setAttribute("class", "reach");
  }
  control(focused)?.focus({ preventScroll: true });
}

function showFilter() {
  const [namespaces, verdicts] = ["namespace", "verdict"].map((it) => filter().getAll(it));
  ifChanged("namespaces", [view.namespaces, namespaces], () => {
    const options = [["All namespaces", ""], ...view.namespaces];
    const value = namespaces.join(", ");
    if (!options.some((it) => it[1] === value)) options.push([value, value]);
    get("namespace").replaceChildren(...options.map((it) => new Option(...it)));
    get("namespace").value = value;
  });
  for (const it of get("verdicts").children) {
    const pressed = verdicts.includes(it.value);
    const others = verdicts.filter((verdict) => verdict !== it.value);
    it.setAttribute("aria-pressed", pressed);
    it.lastChild.textContent = view.counts[it.value];
    it.onclick = () => setFilter("verdict", ...others, pressed ? "" : it.value);
  }
  if (!typingTimer) get("text").value = filter().get("text");
  ifChanged("hidden", view.hidden, () => {
    const unhide = (name) => setFilter("hide", ...filter().getAll("hide").filter((it) => it !== name));
    get("hidden").replaceChildren(...view.hidden.map(([label, name]) => button(`Show ${label}`, () => unhide(name))));
  });
  get("clear").hidden = ![...filter()].some(([key, value]) => key !== "open" && value);
  get("fold").hidden = !filter().has("open");
}

function linkRow({ ends, port, verdict, policies, rule }, isOpen) {
  const key = JSON.stringify([selected, ends, port, verdict]);
  const old = [...panel.children].find((it) => it.dataset.key === key);
  const copy = button("Copy rule", async () => {
    copy.textContent = await navigator.clipboard.writeText(rule).then(() => "Copied", () => "Cannot copy");
  });
  const row = el("details", { "data-key": key },
    el("summary", {}, el("bdi", {}, ends[0]), ends[1], el("bdi", {}, ends[2]),
      el("p", { class: "quiet small" }, el("b", { class: verdict }, verdict), ` ${port}`)),
    el("dl", { class: "small" }),
    policies.length ? [el("h3", {}, "Deciding policies"), ...policies.map((it) => el("p", {}, it))] : null,
    rule ? [el("h3", {}, "Rule that would allow it"), el("pre", {}, rule), copy] : null);
  row.open = old?.open ?? isOpen;
  return row;
}

function showSelection() {
  panel.hidden = !view.selected;
  if (panel.hidden) return;
  const { title, subtitle, peer, links, more } = view.selected;
  const listMore = () => {
    pages += 1;
    refresh();
  };
  ifChanged("panel", [selected, title, subtitle, more, links.map(({ facts, ...rest }) => rest)], () => {
    panel.replaceChildren(
      el("div", { class: "row" }, el("h2", {}, title), button("Close", () => select(null))),
      el("p", { class: "quiet" }, subtitle),
      peer ? button("Show only its connections", () => setFilter("text", peer)) : "",
      peer ? button("Hide", () => addFilter("hide", peer)) : "",
      ...links.map((it, index) => linkRow(it, index === 0 && !peer)),
      more ? button(`List more (${more} left)`, listMore) : "");
  });
  const fact = ([name, value]) => (value ? [el("dt", { class: "quiet" }, name), el("dd", {}, value)] : []);
  panel.querySelectorAll("dl").forEach((it, index) => it.replaceChildren(...links[index].facts.flatMap(fact)));
}

function show() {
  ifChanged("picture", view.svg, showPicture);
  ifChanged("warnings", view.warnings, () => {
    get("warnings").replaceChildren(...view.warnings.map((it) => el("li", { class: "problem minor" }, it)));
  });
  showFilter();
  showSelection();
  highlight();
  const notes = view.notes.join(" ");
  get("empty").textContent = view.empty ? notes : "";
  get("notes").textContent = view.empty ? "" : notes || "Click a box for its connections, or an arrow for its policies.";
  get("period").textContent = view.period;
  get("arrange").textContent = view.added ? `Rearrange (${view.added} new)` : "Rearrange";
  ifChanged("epoch", view.epoch, () => fit(LEGIBLE_SCALE));
  countOffScreen();
}

async function refresh() {
  clearTimeout(pollTimer);
  if (document.hidden) return;
  const request = ++requests;
  let next, failure;
  try {
    const url = `view?${filter()}&tab=${tab}&selected=${selected ?? ""}&pages=${pages}`;
    const response = await fetch(url, { signal: AbortSignal.timeout(15000) });
    if (response.ok) next = await response.json();
    else failure = await response.text();
  } catch {
    failure = "the connection is lost. Is the map command still running?";
  }
  if (request !== requests) return;
  pollTimer = setTimeout(refresh, POLL_MS);
  get("silence").hidden = Boolean(next);
  document.body.classList.toggle("old", !next);
  if (!next) {
    ifChanged("failure", failure, () => get("silence").replaceChildren(`The map is out of date: ${failure}`));
  } else if (!drag) {
    view = next;
    show();
  }
}

map.onpointerdown = ({ button, clientX: x, clientY: y }) => {
  [drag, dragged] = [button === 0 ? { x, y } : null, false];
};
window.onpointermove = ({ clientX: x, clientY: y }) => {
  if (drag && (dragged || Math.hypot(x - drag.x, y - drag.y) > 4)) {
    pan(x - drag.x, y - drag.y);
    [drag, dragged] = [{ x, y }, true];
  }
};
window.onpointerup = window.onpointercancel = () => (drag = null);
// The first click opens the panel, so the second click of a pair can land on any element.
window.onclick = async ({ target, detail }) => {
  if (detail < 2) {
    const id = idOf(target);
    clicked = view?.folded[id] ? null : id;
    if (map.contains(target) && !dragged) activate(id);
  } else if (clicked) {
    await refresh();
    if (view.selected?.peer) setFilter("text", view.selected.peer);
  }
};
map.onpointerover = (event) => hover(event.target);
map.onpointerleave = () => hover(null);
map.addEventListener("wheel", (event) => {
  event.preventDefault();
  const { left, top } = map.getBoundingClientRect();
  zoom(Math.exp(-event.deltaY / (event.ctrlKey ? 100 : 500)), event.clientX - left, event.clientY - top);
}, { passive: false });
map.onkeydown = (event) => {
  const choose = () => activate(idOf(event.target)).then(() => (panel.hidden ? map : panel).focus());
  const action = {
    Enter: choose, " ": choose, 0: () => fit(0), "+": () => zoom(1.25), "=": () => zoom(1.25), "-": () => zoom(0.8),
    ArrowLeft: () => pan(60, 0), ArrowRight: () => pan(-60, 0), ArrowUp: () => pan(0, 60), ArrowDown: () => pan(0, -60),
  }[event.key];
  if (action && !event.ctrlKey && !event.metaKey && !event.altKey) {
    event.preventDefault();
    action();
  }
};
window.onkeyup = ({ key, target }) => {
  if (key === "Escape") select(null);
  if (key === "Tab") hover(target);
  if (key === "Tab" && hovered) reveal(target);
};
get("text").oninput = () => {
  clearTimeout(typingTimer);
  typingTimer = setTimeout(() => {
    typingTimer = null;
    setFilter("text", get("text").value);
  }, 250);
};
get("namespace").onchange = (event) => setFilter("namespace", event.target.value);
get("clear").onclick = () => location.assign("#all");
get("in").onclick = () => zoom(1.25);
get("out").onclick = () => zoom(0.8);
get("fit").onclick = () => fit(0);
get("fold").onclick = () => setFilter("open");
get("arrange").onclick = () => {
  tab = Math.random();
  refresh();
};
window.onresize = () => view && camera.fitted && fit();
window.onhashchange = () => {
  select(openedHub);
  openedHub = null;
};
document.onvisibilitychange = refresh;
refresh();
