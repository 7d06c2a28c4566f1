// The page for walking through the model. The path is in the address, so the browser's own "back" steps back, too.
"use strict";
const $ = id => document.getElementById(id);
let path = [], asked = 0, chosen = "";

function make(tag, kind, ...inside) {
  const element = document.createElement(tag);
  if (kind) element.className = kind;
  element.append(...inside.filter(one => one !== "" && one !== null));
  return element;
}

function go(next, why) {
  chosen = why;
  location.hash = next.length ? encodeURIComponent(JSON.stringify(next)) : "";
}

function stepButton(step, number) {
  const left = step.left === null ? "" : make("small", "soft", `${step.left} left`);
  const key = number < 10 ? make("kbd", "", String(number)) : "";
  const button = make("button", step.kind, make("strong", "", step.action), make("small", "", left, key));
  if (step.asks) button.append(make("span", "mono", step.asks + (step.gets && ` → ${step.gets}`)));
  if (step.then) button.append(make("span", "", `then: ${step.then}`));
  button.type = "button";
  button.dataset.label = step.label;
  if (number < 10) button.setAttribute("aria-keyshortcuts", String(number));
  button.addEventListener("click", () => go([...path, step.label], step.label));
  return make("li", "", button);
}

function show(state) {
  const order = { step: 0, choice: 1, fault: 2 };
  const steps = state.steps.toSorted((one, other) => order[one.kind] - order[other.kind]);
  let number = 0;
  const listed = (whose, kinds) => steps.filter(step => step.worker === whose && kinds.includes(step.kind)).map(step => stepButton(step, ++number));
  document.title = `${state.name}, step ${path.length}: rallypoint explore`;
  $("name").textContent = state.name;
  $("about").textContent = state.about;
  $("workers").replaceChildren(...state.workers.map((worker, slot) => {
    const own = listed(slot, ["step"]), others = listed(slot, ["choice", "fault"]);
    const card = make("article", worker.member ? "card member" : "card",
      make("h2", "", `Node ${slot}`, make("small", "soft", `${worker.whose}, id ${worker.id}`)), make("p", "reason", worker.reason),
      own.length ? make("ul", "steps", ...own) : make("p", "soft", "This node has no step to take."));
    if (others.length) card.append(make("p", "others", "Faults and other events:"), make("ul", "steps", ...others));
    return card;
  }));
  $("document").textContent = state.document;
  $("keys").replaceChildren(...state.keys.map(([key, value, ttl]) => make("li", "", key, value && ` = ${value}`, ttl ? make("em", "", "  has a TTL") : "")));
  $("events").replaceChildren(...listed(null, ["step", "choice", "fault"]));
  const broken = state.invariants.filter(one => !one.holds);
  $("broken").textContent = broken.length ? `${broken.length} violated` : `all ${state.invariants.length} hold`;
  $("invariants").replaceChildren(...state.invariants.toSorted((one, other) => one.holds - other.holds).map(one => {
    const since = one.first === null ? "" : make("small", "soft", ` violated at step ${one.first}`);
    const item = make("details", one.holds ? "" : "bad", make("summary", "", make("span", "sign", one.name), since), make("p", "", one.says));
    item.open = !one.holds;
    return make("li", "", item);
  }));
  $("length").textContent = path.length === 1 ? "1 step" : `${path.length} steps`;
  $("share").textContent = state["left out"] ? `It stays in the model: ${state["left out"]}.`
    : "Save this line as path.json; “rallypoint replay path.json” runs it with real requests on a real etcd.";
  $("text").textContent = state.text;
  $("copy").textContent = "Copy";
  $("drawing").innerHTML = state.drawing; // our own server's SVG, whose words are escaped; scripts cannot run in it
  $("back").disabled = $("again").disabled = path.length === 0;
  say(broken.length ? `Step ${path.length}: ${broken.map(one => one.name).join(", ")} violated.`
    : path.length ? `Step ${path.length}: ${path.at(-1)}.` : "Choose a step. Faults are red; each may happen as often as it says.", broken.length > 0);
}

function say(words, bad) {
  $("said").textContent = words;
  $("said").classList.toggle("bad", bad);
}

function refocus() {
  // The button that was pressed is gone: stay with the same worker.
  if (!chosen) return;
  const again = [...document.querySelectorAll("[data-label]")];
  const whose = chosen.split(" ").at(-1);
  (again.find(one => one.dataset.label.split(" ").at(-1) === whose) ?? again[0] ?? $("back")).focus({ preventScroll: true });
  chosen = "";
}

async function load() {
  const mine = ++asked;
  try {
    const next = location.hash.length > 1 ? JSON.parse(decodeURIComponent(location.hash.slice(1))) : [];
    const answer = await fetch(`state?path=${encodeURIComponent(JSON.stringify(next))}`);
    const body = answer.ok ? await answer.json() : await answer.text();
    if (mine !== asked) return;
    if (!answer.ok) { say(`This path does not exist: ${body}.`, true); return; }
    path = next;
    show(body);
    refocus();
  } catch (error) {
    if (mine === asked) say(error instanceof TypeError ? "The server has ended: start “rallypoint explore --serve” again." : "The address holds no path.", true);
  }
}

$("back").addEventListener("click", () => go(path.slice(0, -1), path.at(-1)));
$("again").addEventListener("click", () => go([], ""));
$("copy").addEventListener("click", async () => {
  getSelection().selectAllChildren($("text"));
  try { await navigator.clipboard.writeText($("text").textContent); $("copy").textContent = "Copied"; }
  catch { $("copy").textContent = "Selected"; }
});
addEventListener("keydown", event => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "b" && path.length) $("back").click();
  else document.querySelector(`[aria-keyshortcuts="${CSS.escape(event.key)}"][data-label]`)?.click();
});
addEventListener("hashchange", load);
load();
