// The page for walking through the model. The address has the configuration and the path, so it works as a link, and
// the browser's own "back" steps back, too.
"use strict";
const $ = id => document.getElementById(id);
let path = [], asked = 0;
let whole = { search: "", path: [] }; // The run that "Step forward" follows.

function make(tag, kind, ...inside) {
  const element = document.createElement(tag);
  if (kind) element.className = kind;
  element.append(...inside.filter(one => one !== "" && one !== null));
  return element;
}

function remember(search, next) {
  const hash = `#${encodeURIComponent(JSON.stringify(next))}`;
  if (search + hash !== location.search + location.hash) history.pushState(null, "", search + hash);
}

function go(next) {
  remember(location.search, next);
  load();
}

function exchange(step) {
  return step.asks + (step.gets && ` → ${step.gets}`);
}

function recall(step, index) {
  return [make("strong", "", `Step ${index + 1}, ${step.label}: `), step.why];
}

function stepButton(step, from) {
  const left = step.left === null ? "" : make("small", "soft", `${step.left} left`);
  const button = make("button", step.kind, make("strong", "", step.action), make("small", "", left));
  if (step.asks) button.append(make("span", "mono", exchange(step)));
  button.append(make("span", "", step.why));
  button.type = "button";
  button.dataset.label = step.label;
  button.dataset.worker = step.worker;
  // A fault can move under the pointer between the two clicks of a double click.
  button.addEventListener("click", event => { if (step.kind === "step" || event.detail < 2) go([...from, step.label]); });
  return make("li", "", button);
}

function showSteps(state) {
  const listed = (whose, ...kinds) => kinds.flatMap(kind => state.steps.filter(step => step.worker === whose && step.kind === kind)).map(step => stepButton(step, state.path));
  $("workers").replaceChildren(...state.workers.map((worker, slot) => {
    const own = listed(slot, "step"), others = listed(slot, "choice", "fault");
    const last = state.taken.findLastIndex(step => step.worker === slot);
    const card = make("article", worker.member ? "card member" : "card",
      make("h2", "", worker.name, make("small", "soft", worker.whose)), make("p", "reason", worker.reason),
      own.length ? make("ul", "steps", ...own) : make("p", "soft", "It has no ordinary step to take."));
    if (others.length) card.append(make("p", "others", "Faults and other events:"), make("ul", "steps", ...others));
    if (last >= 0) card.append(make("p", "others", "How it got here:"), make("p", "recalled", ...recall(state.taken[last], last)));
    return card;
  }));
  $("events").replaceChildren(...listed(null, "step", "choice", "fault"));
  // Only ordinary steps get a key, so that a repeated key injects no fault.
  [...document.querySelectorAll("button.step")].slice(0, 9).forEach((button, index) => {
    button.setAttribute("aria-keyshortcuts", index + 1);
    button.querySelector("small").append(make("kbd", "", String(index + 1)));
  });
}

function propertyItem(one) {
  const violated = one.first !== null;
  const notes = [violated && `violated at step ${one.first}`, !one.checked && "not checked here", one.expected && "some run of this configuration violates it"];
  const item = make("details", violated ? "bad" : one.checked ? "" : "unchecked",
    make("summary", "", make("span", "sign", one.name), " ", make("small", "soft", notes.filter(Boolean).join("; "))), make("p", "", one.says));
  item.open = violated;
  return make("li", "", item);
}

function showProperties(properties, broken) {
  const unchecked = properties.filter(one => !one.checked);
  const first = new Set([...broken, ...properties.filter(one => one.expected), ...unchecked]);
  const others = properties.filter(one => !first.has(one));
  $("broken").textContent = (broken.length ? `${broken.length} violated` : `${properties.length - unchecked.length} hold so far`)
    + (unchecked.length ? `, ${unchecked.length} not checked here` : "");
  $("properties").replaceChildren(...[...first].map(propertyItem));
  $("rest").textContent = `${others.length} ${first.size ? "other " : ""}properties hold so far`;
  $("invariants").replaceChildren(...others.map(propertyItem));
}

function showPath(state) {
  const fault = state.taken.findIndex(step => step.kind !== "step"); // The rules are quoted where the run reacts to it.
  $("taken").replaceChildren(...state.taken.map((step, index) => {
    const broken = state.properties.filter(one => one.first === index + 1);
    return make("li", broken.length ? `${step.kind} bad` : step.kind, ...recall(step, index), make("span", "mono", exchange(step)),
      step.rule && fault >= 0 && index > fault ? make("span", "", `Its rule: ${step.rule}`) : "",
      ...broken.map(one => make("span", "verdict", `This violates ${one.name}. ${one.requirement ? `It should not happen, by the requirement ${one.requirement}` : one.says}`)));
  }));
  $("length").textContent = state.path.length === 1 ? "1 step" : `${state.path.length} steps`;
  $("share").textContent = state["left out"] ? `This path cannot be replayed on a real etcd, but the page's address shares it: ${state["left out"]}.`
    : "Save this line as path.json; “rallypoint replay path.json” runs it with real requests on a real etcd.";
  $("text").textContent = state.text;
  $("copy").textContent = "Copy";
  $("drawing").innerHTML = state.drawing; // our own server's SVG, whose words are escaped; scripts cannot run in it
  $("drawing").scrollTop = $("drawing").scrollHeight;
}

function show(state) {
  const broken = state.properties.filter(one => one.first !== null), steps = state.path.length;
  document.title = `${state.name}, step ${steps}: rallypoint explore`;
  $("name").textContent = state.name;
  $("about").textContent = state.about;
  $("set").textContent = state.set.length ? `Changed here: ${state.set.join(", ")}.` : "";
  $("document").textContent = state.document;
  $("keys").replaceChildren(...state.keys.map(([key, value, ttl]) => make("li", "", key, value && ` = ${value}`, ttl ? make("em", "", "  has a TTL") : "")));
  showSteps(state);
  showProperties(state.properties, broken);
  showPath(state);
  $("back").disabled = $("again").disabled = steps === 0;
  if (whole.search !== location.search || state.path.some((label, index) => label !== whole.path[index])) whole = { search: location.search, path: state.path };
  $("forward").disabled = steps === whole.path.length;
  $("play").hidden = !state["has violation"];
  $("ours").hidden = state["is ours"] || !(state.note || broken.length || state.taken.some(step => step.kind === "fault"));
  const now = steps ? `Step ${steps}: ${state.path.at(-1)}.` : "Choose a step. Faults are red; each may happen as often as it says.";
  const verdicts = broken.map(one => `${one.name} was violated at step ${one.first}.`);
  say([state.note ?? now, ...verdicts].join(" "), broken.length > 0);
  $("end").textContent = state.end;
}

function say(words, bad) {
  $("said").textContent = words;
  $("said").classList.toggle("bad", bad);
  document.documentElement.style.scrollPaddingTop = `${$("bar").offsetHeight + 8}px`;
}

function refocus(worker) {
  // The button that had the focus is gone. Stay with its node, and never move to a fault.
  const next = document.querySelector(`button.step[data-worker="${worker}"]`) ?? document.querySelector("button.step");
  (next ?? $("workers")).focus({ preventScroll: true });
  next?.scrollIntoView({ block: "nearest" });
}

function showOffered(state) {
  remember(`?${new URLSearchParams([["model", state.name], ...state.set.map(change => ["set", change])])}`, path = state.path);
  show(state);
  $("taken").focus({ preventScroll: true });
  ($("taken").querySelector(".fault, .choice") ?? $("taken").lastElementChild)?.scrollIntoView();
}

async function listConfigurations() {
  const models = await (await fetch("configurations")).json();
  const item = ([name, about]) => make("li", "", Object.assign(make("a", "", name), { href: `?model=${name}` }), " ", about);
  $("configurations").replaceChildren(...Object.entries(models).flatMap(([title, all]) => [make("h2", "", title), make("ul", "", ...all.map(item))]));
}

async function load(view = "state") {
  const mine = ++asked;
  try {
    path = location.hash.length > 1 ? [...JSON.parse(decodeURIComponent(location.hash.slice(1)))] : [];
  } catch {
    say("The address holds no path.", true);
    return;
  }
  try {
    const answer = await fetch(`${view}${location.search}&path=${encodeURIComponent(JSON.stringify(path))}`);
    const body = answer.ok ? await answer.json() : await answer.text();
    if (mine !== asked) return;
    if (!answer.ok) { say(`This run does not exist: ${body}.`, true); return; }
    if (view !== "state") { showOffered(body); return; }
    const { worker } = document.activeElement.dataset;
    show(body);
    if (worker) refocus(worker);
  } catch {
    if (mine === asked) say("The server has ended: start “rallypoint explore --serve” again.", true);
  }
}

$("skip").addEventListener("click", () => $("workers").focus());
$("back").addEventListener("click", () => go(path.slice(0, -1)));
$("forward").addEventListener("click", () => go(whole.path.slice(0, path.length + 1)));
$("play").addEventListener("click", () => { say("The search is running.", false); load("violation"); });
$("ours").addEventListener("click", () => { say("The search is running.", false); load("ours"); });
$("list").addEventListener("toggle", listConfigurations, { once: true });
$("again").addEventListener("click", () => go([]));
$("copy").addEventListener("click", async () => {
  getSelection().selectAllChildren($("text"));
  try { await navigator.clipboard.writeText($("text").textContent); $("copy").textContent = "Copied"; }
  catch { $("copy").textContent = "Selected"; }
});
addEventListener("keydown", event => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  document.querySelector(`[aria-keyshortcuts="${CSS.escape(event.key)}"]`)?.click();
});
addEventListener("popstate", () => load());
load();
