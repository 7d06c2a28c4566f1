// Folding, the search and the filter. Without it, the page is complete; with it, a large one is quick to use.
"use strict";
const search = document.querySelector("#search");
const only = document.querySelector("#only");
const said = document.querySelector("#said");
const rows = [...document.querySelectorAll("[data-row]")];
const folds = [...document.querySelectorAll("details:not([data-row])")];  // they hold rows, and are none
const texts = new Map();

function textOf(row) {
  if (!texts.has(row)) texts.set(row, row.textContent.toLowerCase());
  return texts.get(row);
}

function filter() {
  const words = search.value.toLowerCase().split(/\s+/).filter(Boolean);
  const active = words.length > 0 || only.checked;
  let all = 0;
  for (const row of rows) {
    const fits = (!only.checked || row.classList.contains("bad")) && words.every(word => textOf(row).includes(word));
    row.hidden = !fits;
    all += fits;
  }
  for (const fold of folds) {
    const shown = fold.querySelector("[data-row]:not([hidden])") !== null;
    fold.hidden = active && !shown;
    if (active) {
      fold.dataset.was ??= fold.open;
      fold.open = shown;
    } else if (fold.dataset.was) {
      fold.open = fold.dataset.was === "true";
      delete fold.dataset.was;
    }
  }
  said.value = !active ? "" : all ? `${all} found` : only.checked && !words.length ? "nothing: everything holds" : "nothing found";
}

function reveal() {
  const target = location.hash && document.getElementById(decodeURIComponent(location.hash.slice(1)));
  if (!target) return;
  if (target.closest("[hidden]")) { search.value = ""; only.checked = false; filter(); }
  for (let at = target; at; at = at.parentElement) if (at.tagName === "DETAILS") at.open = true;
  target.scrollIntoView();
}

let waiting;
search.addEventListener("input", () => { clearTimeout(waiting); waiting = setTimeout(filter, 120); });
only.addEventListener("change", filter);
addEventListener("hashchange", reveal);
addEventListener("keydown", event => {
  if (event.key === "/" && event.target.tagName !== "INPUT") { event.preventDefault(); search.focus(); }
  if (event.key === "Escape" && event.target === search) { search.value = ""; filter(); }
});
document.addEventListener("click", async event => {
  const button = event.target.closest("[data-copy]");
  if (!button) return;
  const text = button.parentElement.querySelector("pre");
  getSelection().selectAllChildren(text);
  try { await navigator.clipboard.writeText(text.textContent); button.textContent = "Copied"; }
  catch { button.textContent = "Selected"; }
});

// On paper: all tables and requirements; of drawings and code what the reader has opened.
const tables = document.querySelectorAll(".part:not(:has(.drawn, .item pre))");
let closed = [];
addEventListener("beforeprint", () => {
  closed = [...tables].filter(part => !part.open);
  closed.forEach(part => { part.open = true; });
});
addEventListener("afterprint", () => closed.forEach(part => { part.open = false; }));
for (const control of document.querySelectorAll(".tools")) control.hidden = false;
reveal();
