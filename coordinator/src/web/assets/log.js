// A run's log: every line is kept as text, only those that one sees are elements, so that
// 200,000 lines are no burden. Each line has an address: #<task>:L<number>.

// As in the style sheet.
const ROW = 19;
// Rows beyond the edges, so that scrolling finds them ready.
const MARGIN = 20;
// Beyond this the oldest lines go; the whole log is there as text.
const LINES_MAX = 800000;
const RETRY_MS = 2000;

const box = document.getElementById("lines");
const find = document.getElementById("find");
const found = document.getElementById("found");
const follow = document.getElementById("follow");
const sheet = document.createElement("div");
const view = document.createElement("div");
sheet.className = "sheet";
sheet.append(view);

// Lines are [time, task, step, stream, text, number]; a heading has no time.
let rows = [];
const places = new Map();
const counts = new Map();
let last = "";
let wanted = decodeURIComponent(location.hash.slice(1));
let marked = -1;
let matches = [];
let match = -1;
let after = "";

// Lines are cleaned by the rules of crates/types/src/terminal.rs: colours, orders to the terminal, titles and links, character sets,
// what is left of them, and what turns text around.

const SGR = new RegExp([
  /(?:\x1b\[|\x9b)([0-9;:]*)m/, /(?:\x1b\[|\x9b)[^@-~]*[@-~]?/,
  /(?:\x1b[\]PX^_]|[\x90\x98\x9d-\x9f]).*?(?:\x07|\x1b\\|\x9c|$)/, /\x1b[ -/]+[0-~]?/, /\x1b[0-~]?/,
  /[\x00-\x08\x0a-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/,
].map((part) => part.source).join("|"), "g");

const lastWritten = (text) => text.replace(/\r+$/, "").replace(/^.*\r/s, "");
const plain = (text) => lastWritten(text).replace(SGR, "");

function near(red, green, blue) {
  const most = Math.max(red, green, blue);
  const has = (part) => (part > 40 && part * 3 > most * 2 ? 1 : 0);
  return (has(red) | (has(green) << 1) | (has(blue) << 2)) | (most > 190 ? 8 : 0);
}

function wide(codes) {
  const kind = codes.shift();
  if (kind === 2) return near(...codes.splice(0, 3));
  const code = kind === 5 ? codes.shift() : undefined;
  if (code === undefined || code < 16) return code;
  const level = (part) => [0, 95, 135, 175, 215, 255][Math.floor(part) % 6];
  if (code < 232) return near(level((code - 16) / 36), level((code - 16) / 6), level(code - 16));
  const grey = (code - 232) * 10 + 8;
  return near(grey, grey, grey);
}

function change(look, text) {
  const codes = text.split(/[;:]/).map(Number);
  while (codes.length) {
    const code = codes.shift();
    if (code === 0) for (const key of Object.keys(look)) delete look[key];
    else if (code === 1) look.bold = "bold";
    else if (code === 2) look.dim = "dim";
    else if (code === 3) look.italic = "italic";
    else if (code === 4) look.under = "under";
    else if (code === 22) { delete look.bold; delete look.dim; }
    else if (code === 23) delete look.italic;
    else if (code === 24) delete look.under;
    else if (code >= 30 && code <= 37) look.front = `f${code - 30}`;
    else if (code >= 40 && code <= 47) look.back = `b${code - 40}`;
    else if (code >= 90 && code <= 97) look.front = `f${code - 82}`;
    else if (code >= 100 && code <= 107) look.back = `b${code - 92}`;
    else if (code === 38) look.front = `f${wide(codes)}`;
    else if (code === 48) look.back = `b${wide(codes)}`;
    else if (code === 39) delete look.front;
    else if (code === 49) delete look.back;
  }
}

function coloured(raw) {
  const text = lastWritten(raw);
  const out = document.createElement("span");
  const look = {};
  let from = 0;
  const put = (to) => {
    if (to === from) return;
    const part = document.createElement("span");
    part.className = Object.values(look).join(" ");
    part.textContent = text.slice(from, to);
    out.append(part);
  };
  for (const found of text.matchAll(SGR)) {
    put(found.index);
    from = found.index + found[0].length;
    if (found[1] !== undefined) change(look, found[1]);
  }
  put(text.length);
  return out;
}

// What one sees.

// As the reader's clock shows it; the title has the time in UTC.
const clock = (ms) => new Date(ms).toTimeString().slice(0, 8);

// Tasks and steps stand above, with their names; not every task has steps.
function heading(task, step) {
  const named = (place) => document.querySelector(`[data-place="${CSS.escape(place)}"]`);
  return (named(`${task}:${step}`) ?? named(task))?.textContent ?? "rollout";
}

function element(row, index) {
  const [at, task, step, stream, text, number] = row;
  const line = document.createElement("p");
  if (at === null) {
    line.className = "head";
    line.textContent = heading(task, step);
  } else {
    line.className = stream;
    const name = document.createElement("a");
    name.href = `#${task}:L${number}`;
    name.textContent = number;
    const time = document.createElement("i");
    time.textContent = clock(at);
    time.title = new Date(at).toISOString();
    line.append(name, time, coloured(text));
  }
  if (index === marked) line.classList.add("marked");
  if (index === matches[match]) line.classList.add("match");
  return line;
}

let due = false;

function draw() {
  if (due) return;
  due = true;
  requestAnimationFrame(() => {
    due = false;
    sheet.style.height = `${rows.length * ROW}px`;
    if (follow.checked) box.scrollTop = box.scrollHeight;
    const first = Math.max(0, Math.floor(box.scrollTop / ROW) - MARGIN);
    const end = first + Math.ceil(box.clientHeight / ROW) + 2 * MARGIN;
    view.style.transform = `translateY(${first * ROW}px)`;
    view.replaceChildren(...rows.slice(first, end).map((row, place) => element(row, first + place)));
  });
}

function goTo(index) {
  follow.checked = false;
  box.scrollTop = index * ROW - box.clientHeight / 3;
  draw();
}

// The row of an address: of a line, or of the heading of a task or step.
function placeOf(name) {
  const [, task, number] = /^(.*):L(\d+)$/.exec(name) ?? [];
  if (!task) return places.get(name) ?? -1;
  if ((counts.get(task) ?? 0) < number) return -1;
  return rows.findIndex((row) => row[5] === Number(number) && row[1] === task);
}

function goToWanted() {
  const index = placeOf(wanted);
  if (index < 0) return;
  wanted = "";
  marked = index;
  goTo(index);
}

// Searching.

function search() {
  const text = find.value.toLowerCase();
  matches = [];
  if (text) rows.forEach((row, index) => { if (row[0] !== null && plain(row[4]).toLowerCase().includes(text)) matches.push(index); });
  // The first one from where one is.
  const top = Math.floor(box.scrollTop / ROW);
  match = matches.length ? Math.max(0, matches.findIndex((index) => index >= top)) : -1;
  tell();
}

function tell() {
  found.textContent = find.value ? (matches.length ? `${match + 1} of ${matches.length}` : "no matches") : "";
  if (match >= 0) goTo(matches[match]);
  else draw();
}

function turn(by) {
  if (!matches.length) return;
  match = (match + by + matches.length) % matches.length;
  tell();
}

// What comes.

function take(lines) {
  const text = find.value.toLowerCase();
  for (const [at, task, step, stream, content] of lines) {
    const place = step < 0 ? task : `${task}:${step}`;
    if (place !== last) {
      last = place;
      if (!places.has(place)) places.set(place, rows.length);
      rows.push([null, task, step]);
    }
    const number = (counts.get(task) ?? 0) + 1;
    counts.set(task, number);
    if (text && plain(content).toLowerCase().includes(text)) matches.push(rows.length);
    rows.push([at, task, step, stream, content, number]);
  }
  if (rows.length > LINES_MAX) {
    const gone = LINES_MAX / 4;
    rows = rows.slice(gone);
    for (const [place, index] of places) {
      if (index < gone) places.delete(place);
      else places.set(place, index - gone);
    }
    matches = matches.map((index) => index - gone).filter((index) => index >= 0);
    match = Math.min(match, matches.length - 1);
    marked -= gone;
  }
  if (!sheet.isConnected) box.replaceChildren(sheet);
  draw();
  if (wanted) goToWanted();
}

async function read(signal) {
  const address = after ? `${box.dataset.log}&after=${after}` : box.dataset.log;
  const answer = await fetch(address, { signal });
  if (!answer.ok) throw new Error(answer.statusText);
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const messages = (rest + value).split("\n");
    rest = messages.pop();
    for (const message of messages) {
      const { lines, after: next } = JSON.parse(message);
      take(lines);
      after = next;
    }
  }
}

const shown = () => new Promise((done) => {
  if (!document.hidden) return done();
  document.addEventListener("visibilitychange", () => done(), { once: true });
});

async function run() {
  for (;;) {
    await shown();
    const stop = new AbortController();
    const hide = () => { if (document.hidden) stop.abort(); };
    document.addEventListener("visibilitychange", hide);
    try {
      // An ended run says so above, perhaps a moment later than its log ends.
      const open = document.getElementById("doing") ?? document.getElementById("hooks-open");
      await read(stop.signal);
      if (!open) return;
    } catch { /* hidden, or the member went away: from the last line on */ }
    document.removeEventListener("visibilitychange", hide);
    await new Promise((done) => setTimeout(done, RETRY_MS));
  }
}

document.querySelector(".scripted").hidden = false;
box.addEventListener("scroll", () => {
  follow.checked = box.scrollHeight - box.scrollTop - box.clientHeight < ROW;
  draw();
});
follow.addEventListener("change", draw);
find.addEventListener("input", search);
find.addEventListener("keydown", (event) => {
  if (event.key === "Enter") { event.preventDefault(); turn(event.shiftKey ? -1 : 1); }
  if (event.key === "Escape") { find.value = ""; search(); box.focus(); }
});
document.getElementById("next").addEventListener("click", () => turn(1));
document.getElementById("before").addEventListener("click", () => turn(-1));
document.addEventListener("keydown", (event) => {
  if (event.target.closest("input, select") || event.ctrlKey || event.metaKey) return;
  if (event.key === "n") turn(1);
  if (event.key === "N") turn(-1);
  if (event.key === "f") { follow.checked = !follow.checked; draw(); }
});
window.addEventListener("hashchange", () => {
  wanted = decodeURIComponent(location.hash.slice(1));
  goToWanted();
  if (marked >= 0) box.scrollIntoView({ block: "nearest" });
});
window.addEventListener("resize", draw);
run();
