// Keeps a page as it is on the farm, tells times as people do, and listens to the keyboard.
// Without it every page is whole as it came.

const RETRY_MS = 2000;
const offline = document.getElementById("offline");

// Times. The server writes moments, so that a page that nothing happened to stays the same text.

const two = (number) => String(number).padStart(2, "0");

function span(ms) {
  const seconds = Math.floor(ms / 1000);
  if (seconds < 10) return `${seconds}.${Math.floor((ms % 1000) / 100)} s`;
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ${two(seconds % 60)} s`;
  return `${Math.floor(seconds / 3600)} h ${two(Math.floor(seconds / 60) % 60)} min`;
}

function ago(ms) {
  const seconds = Math.floor(ms / 1000);
  if (seconds < 5) return "just now";
  if (seconds < 60) return `${seconds} s ago`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ago`;
  if (seconds < 172800) return `${Math.floor(seconds / 3600)} h ago`;
  return `${Math.floor(seconds / 86400)} d ago`;
}

function tellTimes() {
  const now = Date.now();
  const whole = (ms) => span(Math.floor(ms / 1000) * 1000).replace(".0", "");
  const words = { ago, since: whole, until: (ms) => `for ${whole(ms)} more` };
  for (const time of document.querySelectorAll("time.ago, time.since, time.until")) {
    const passed = now - Date.parse(time.dateTime);
    // After the label "running", the server's "since 12:00:00" becomes "for 39 s".
    const prefix = time.matches(".elapsed > .since") ? "for " : "";
    const text = prefix + words[time.className](Math.max(0, time.className === "until" ? -passed : passed));
    if (time.textContent !== text) time.textContent = text;
  }
  for (const time of document.querySelectorAll("time.local")) {
    const text = new Date(time.dateTime).toLocaleString([], { dateStyle: "medium", timeStyle: "medium" });
    if (time.textContent !== text) time.textContent = text;
  }
}

// What changed on the farm.

// Makes `old` like `next` with as few changes as possible: what stays keeps its focus, its
// selection and its place.
function morph(old, next) {
  if (old.isEqualNode(next)) return;
  if (old.nodeType !== next.nodeType || old.nodeName !== next.nodeName || old.id !== next.id) {
    old.replaceWith(next);
    return;
  }
  if (old.nodeType !== Node.ELEMENT_NODE) {
    old.data = next.data;
    return;
  }
  // A user confirms what they have read, so an open dialog does not change.
  if (old.matches("dialog.act:popover-open")) return;
  for (const { name } of [...old.attributes]) {
    // A reader opened it.
    if (!next.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const wanted = [...next.childNodes];
  const present = [...old.childNodes];
  wanted.forEach((child, place) => {
    if (place < present.length) morph(present[place], child);
    else old.append(child);
  });
  present.slice(wanted.length).forEach((child) => child.remove());
}

// What the farm sent last of each part, in lines.
const sent = new Map();

// A change is the whole text of a part, or its changed lines with their numbers.
function show(id, change) {
  const lines = typeof change === "string" ? change.split("\n") : sent.get(id);
  if (typeof change !== "string") for (const [number, text] of change) lines[number] = text;
  sent.set(id, lines);
  const old = document.getElementById(id);
  const template = document.createElement("template");
  template.innerHTML = lines.join("\n");
  if (old) morph(old, template.content.firstElementChild);
}

// One stream a page, and only while somebody looks: browsers allow few of them.
function keepFresh() {
  const address = new URL(location.href);
  address.searchParams.set("live", "");
  let stream = null;
  const open = () => {
    if (document.hidden || stream) return;
    stream = new EventSource(address);
    stream.onmessage = (event) => {
      offline.hidden = true;
      show(...JSON.parse(event.data));
      tellTimes();
    };
    stream.onopen = () => { offline.hidden = true; };
    stream.onerror = () => {
      offline.hidden = false;
      // After some answers browsers give up by themselves.
      if (stream?.readyState !== EventSource.CLOSED) return;
      stream = null;
      setTimeout(open, RETRY_MS);
    };
  };
  const close = () => { stream?.close(); stream = null; };
  document.addEventListener("visibilitychange", () => (document.hidden ? close() : open()));
  window.addEventListener("pagehide", close);
  window.addEventListener("pageshow", open);
  open();
}

// An action's dialog focuses its first field, and catches up with the farm when it closes.

document.addEventListener("toggle", ({ target, newState }) => {
  if (!target.matches("dialog.act")) return;
  const part = target.closest("section")?.id;
  if (newState === "open") target.querySelector("form input:not([type=hidden]), form button")?.focus();
  else if (sent.has(part)) {
    show(part, []);
    tellTimes();
  }
}, true);

// The instance panel shows an instance's page beside the current one.

const PANEL_REFRESH_MS = 2000;
const panel = document.getElementById("panel");
// Counts the openings, so that a late response for an earlier one is dropped.
let opening = 0;

async function fillPanel(address, own) {
  const text = await fetch(address).then((response) => response.text()).catch(() => "");
  if (!panel.open || own !== opening) return;
  const main = new DOMParser().parseFromString(text, "text/html").querySelector("main");
  if (main) {
    const content = document.createElement("div");
    content.append(...main.children);
    // The page behind the panel has parts with the same ids.
    for (const element of content.querySelectorAll("[id]")) element.removeAttribute("id");
    morph(panel.lastElementChild, content);
    tellTimes();
  }
  setTimeout(fillPanel, PANEL_REFRESH_MS, address, own);
}

document.addEventListener("click", (event) => {
  if (event.target === panel) panel.close();
  const link = event.target.closest("a[data-panel]");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  opening += 1;
  panel.querySelector("a").href = link.href;
  panel.lastElementChild.replaceChildren("Loading…");
  panel.showModal();
  fillPanel(link.href, opening);
});

// A fleet's log lines are slow to read, so they follow its page.

async function embedLines(link) {
  const text = await fetch(link.href).then((response) => response.text()).catch(() => "");
  const found = new DOMParser().parseFromString(text, "text/html").getElementById("found");
  if (found) link.parentElement.replaceWith(...found.children);
}

// The keyboard.

let going = false;

function step(by) {
  const rows = [...document.querySelectorAll("a.row")];
  const at = rows.indexOf(document.activeElement);
  const next = at < 0 ? (by > 0 ? 0 : rows.length - 1) : at + by;
  rows[Math.min(Math.max(next, 0), rows.length - 1)]?.focus();
}

document.addEventListener("keydown", (event) => {
  const typing = event.target.closest("input, select, textarea");
  if (typing || event.ctrlKey || event.metaKey || event.altKey) return;
  const way = going && document.querySelector(`#keys a[data-key="${CSS.escape(event.key)}"]`);
  going = false;
  if (way) { way.click(); return; }
  switch (event.key) {
    case "g": going = true; return;
    case "j": step(1); return;
    case "k": step(-1); return;
    case "/": (document.querySelector("input[type=search], form.filters input") ?? document.querySelector(".search-box input"))?.focus(); break;
    case "?": document.getElementById("keys").showModal(); break;
    default: return;
  }
  event.preventDefault();
});

tellTimes();
setInterval(tellTimes, 1000);
if (document.querySelector("main[data-live]")) keepFresh();
document.querySelectorAll("a[data-embed]").forEach(embedLines);
if (document.getElementById("lines")) import("/assets/log.js");
