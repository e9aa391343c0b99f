// Keeps the page up to date while it is visible. Everything also works without this script.
"use strict";

const INTERVAL = 3000;
const TIMEOUT = 30000;

const idOf = (node) => (node.nodeType === Node.ELEMENT_NODE ? node.getAttribute("id") : null);
const isSame = (a, b) => a.nodeName === b.nodeName && idOf(a) === idOf(b);
const orderOf = (list) => [...list.children].map(idOf).join();

// Errors are sorted by their count. Another one must not take the place of the button that is about to be clicked.
const wouldMoveButton = (node, fresh) =>
  node.matches("#errors ul") && node.querySelector("button:hover") && orderOf(node) !== orderOf(fresh);

// Changes only what is different, so that focus, selection and scroll position stay.
function update(node, fresh) {
  if (node.isEqualNode(fresh)) return;
  if (node.nodeType !== Node.ELEMENT_NODE) {
    node.data = fresh.data;
    return;
  }
  if (wouldMoveButton(node, fresh)) return;
  for (const { name } of [...node.attributes]) if (!fresh.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (node.getAttribute(name) !== value) node.setAttribute(name, value);

  // Elements with an id, such as messages in a list, disappear without changing their neighbours.
  const ids = new Set([...fresh.children].map(idOf));
  for (const child of [...node.children]) if (idOf(child) && !ids.has(idOf(child))) child.remove();
  let next = node.firstChild;
  for (const child of [...fresh.childNodes]) {
    if (next && isSame(next, child)) {
      const current = next;
      next = next.nextSibling;
      update(current, child);
    } else {
      node.insertBefore(child, next);
    }
  }
  while (next) {
    const rest = next;
    next = next.nextSibling;
    rest.remove();
  }
}

// The server writes times in UTC.
function localize(root) {
  for (const time of root.querySelectorAll("time.local")) {
    time.textContent = new Date(time.dateTime).toLocaleString([], { dateStyle: "medium", timeStyle: "long" });
  }
}

const main = document.querySelector("main");
const notice = document.querySelector(".notice");
const live = document.querySelector("#live");
let updated = new Date();

const checkboxes = () => [...document.querySelectorAll("input[form=selected]")];

// A message that appears later is not selected, even if the whole page was.
function showSelection() {
  const page = document.querySelector("#page");
  if (!page) return;
  const selected = checkboxes().filter((box) => box.checked).length;
  page.checked = selected === checkboxes().length;
  page.indeterminate = selected > 0 && !page.checked;
  for (const button of document.querySelectorAll("#selected button")) button.disabled = selected === 0;
  // These change all messages, which is easy to overlook after selecting some.
  for (const button of document.querySelectorAll(".heading button")) button.disabled = selected > 0;
}

document.addEventListener("change", ({ target }) => {
  if (target.id === "page") for (const box of checkboxes()) box.checked = target.checked;
  showSelection();
});

async function refresh() {
  if (document.hidden) return;
  let problem = "The web UI server is not responding.";
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT) });
    if (response.status === 503) problem = "The store is not responding.";
    if (!response.ok && response.status !== 404) throw new Error(response.statusText);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    const fresh = page.querySelector("main");
    localize(fresh);
    update(main, fresh);
    showSelection();
    const freshNotice = page.querySelector(".notice");
    if (notice && freshNotice) update(notice, freshNotice);
    document.title = page.title;
    updated = new Date();
    live.textContent = "";
  } catch {
    live.textContent = `${problem} This is the state of ${updated.toLocaleTimeString()}. Trying again.`;
  }
}

async function keepUpToDate() {
  const start = performance.now();
  await refresh();
  // A page that is expensive for the store is loaded less often.
  setTimeout(keepUpToDate, Math.max(INTERVAL, performance.now() - start));
}

document.body.classList.add("has-script");
showSelection();
localize(document);
if ("live" in main.dataset) {
  setTimeout(keepUpToDate, INTERVAL);
  document.addEventListener("visibilitychange", refresh);
}
