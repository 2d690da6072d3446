// The script of the web page: live updates, forms without lost input, selections, uploads and local times.
// The node renders all markup. Names reach the page only in that markup, or as text nodes.

const FROM_SCRIPT = { "Cellfs-Script": "1" };
/** The shortest pause between updates, in milliseconds. */
const PAUSE_MIN = 300;
/** The storage entry with the directory of this browser's session. */
const SESSION_ENTRY = "cellfs-session";

/**
 * @param {string} selector
 * @param {ParentNode} root
 */
function all(selector, root = document) {
  return /** @type {HTMLElement[]} */ ([...root.querySelectorAll(selector)]);
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {string} className
 * @param {(Node | string)[]} children
 */
function create(tag, className, ...children) {
  const element = document.createElement(tag);
  element.className = className;
  element.append(...children);
  return element;
}

/** @param {string} html */
function parse(html) {
  return new DOMParser().parseFromString(html, "text/html");
}

/**
 * Returns the message of an error page.
 * @param {string} html
 */
function problemOf(html) {
  const text = "The node does not answer. Check whether the change was made before you try again.";
  const fallback = create("p", "notice red problem", text);
  fallback.role = "alert";
  return parse(html).querySelector(".problem") ?? fallback;
}

// Times and progress bars

/** @type {Map<string | undefined, {total: number, left: number}>} */
let transfers = new Map();

/** @param {Date} date */
function describeTime(date) {
  const day = (/** @type {Date} */ it) => new Date(it).setHours(0, 0, 0, 0);
  const daysAgo = Math.round((day(new Date()) - day(date)) / 86_400_000);
  const name = ["Today", "Yesterday"][daysAgo] ?? date.toLocaleDateString([], { dateStyle: "medium" });
  return `${name}, ${date.toLocaleTimeString([], { timeStyle: "short" })}`;
}

/** @param {ParentNode} root */
function localizeTimes(root) {
  for (const time of root.querySelectorAll("time")) {
    const date = new Date(time.dateTime);
    if (Number.isNaN(date.getTime())) continue;
    time.textContent = describeTime(date);
    time.title = date.toLocaleString();
  }
}

function fillProgressBars() {
  const earlier = transfers;
  transfers = new Map();
  for (const bar of all("progress[data-transfer]")) {
    const left = Number(bar.dataset.left);
    const before = earlier.get(bar.dataset.transfer) ?? { total: 0, left: 0 };
    const total = before.total + Math.max(0, left - before.left);
    transfers.set(bar.dataset.transfer, { total, left });
    if (left > 0) bar.setAttribute("value", String(1 - left / total));
  }
}

// Live updates

/** The markup of each live element as the node has sent it. */
const received = new Map(all("[data-live]").map((it) => [it.id, it.innerHTML]));
const pollSeconds = Number(document.querySelector("main")?.dataset.poll);
let isStale = false;
let isUpdating = false;
let isPressed = false;
/** @type {EventSource | undefined} */
let events;

/** How long a button stays disabled after an update has changed what it would do. */
const HOLD_MS = 2000;

/**
 * Keeps a click that was meant for the old content from acting on content that the user has not seen.
 * @param {HTMLElement} old
 * @param {HTMLElement} fresh
 */
function holdChangedButtons(old, fresh) {
  const before = all("form[method=post]", old).map((it) => it.getAttribute("action"));
  for (const [index, form] of all("form[method=post]", fresh).slice(0, before.length).entries()) {
    if (form.getAttribute("action") === before[index]) continue;
    for (const button of all("button:enabled", form)) {
      button.toggleAttribute("disabled", true);
      setTimeout(() => button.toggleAttribute("disabled", false), HOLD_MS);
    }
  }
}

/**
 * Replaces an element's content, and keeps the keyboard on the same link or button.
 * @param {HTMLElement} old
 * @param {HTMLElement} fresh
 */
function replaceContent(old, fresh) {
  const target = (/** @type {Element} */ it) =>
    it.getAttribute("href") ?? it.closest("form")?.getAttribute("action");
  const focused = document.activeElement;
  const wanted = focused && old.contains(focused) ? target(focused) : undefined;
  localizeTimes(fresh);
  holdChangedButtons(old, fresh);
  const picked = new Set(all(".pick:checked", old).map((it) => it.getAttribute("value")));
  for (const box of all(".pick", fresh)) box.toggleAttribute("checked", picked.has(box.getAttribute("value")));
  old.replaceChildren(...fresh.childNodes);
  countPicked();
  if (wanted) all("a, button", old).find((it) => target(it) === wanted)?.focus({ preventScroll: true });
}

/** @param {Document} page */
function show(page) {
  const fresh = all("[data-live]", page);
  const [view, freshView] = [document.getElementById("view"), page.getElementById("view")];
  const hasSameParts = fresh.map((it) => it.id).join() === [...received.keys()].join();
  const changed = fresh.filter((it) => received.get(it.id) !== it.innerHTML);
  received.clear();
  for (const part of fresh) received.set(part.id, part.innerHTML);
  if (hasSameParts) {
    for (const part of changed) {
      const old = document.getElementById(part.id);
      if (old) replaceContent(old, part);
    }
  } else if (view && freshView) {
    replaceContent(view, freshView);
  }
  fillProgressBars();
  showPdf();
}

/** @param {boolean} isOffline */
function showOffline(isOffline) {
  document.body.classList.toggle("offline", isOffline);
  document.getElementById("offline")?.toggleAttribute("hidden", !isOffline);
}

/** Goes to the sign-in, unless that would hide which uploads have failed. */
function leaveEndedSession() {
  if (uploadsLeft === 0 && !document.querySelector("#uploads > .red")) location.reload();
}

/** Fetches the page again. Calls during an update cause one further update. */
async function update() {
  isStale = true;
  if (isUpdating || received.size === 0) return;
  isUpdating = true;
  while (isStale && !document.hidden) {
    isStale = false;
    const started = performance.now();
    let pause = 2000;
    try {
      const signal = AbortSignal.timeout(60_000);
      const response = await fetch(location.href, { headers: FROM_SCRIPT, signal });
      if (response.headers.has("Cellfs-Signed-Out")) return leaveEndedSession();
      const page = parse(await response.text());
      if (!page.getElementById("view")) throw new Error("a proxy has answered");
      // A button must not change between the press and the release.
      if (isPressed) isStale = true;
      else show(page);
      showOffline(false);
      // A costly page leaves the node most of its time.
      pause = Math.max(PAUSE_MIN, 3 * (performance.now() - started));
      listen();
    } catch {
      showOffline(true);
      isStale = true;
    }
    await new Promise((resolve) => setTimeout(resolve, pause));
  }
  isUpdating = false;
}

/** Follows the event stream while the page is visible. Browsers allow few connections to a host. */
function listen() {
  if (document.hidden || received.size === 0) return events?.close();
  if (!document.querySelector("main[data-events]")) return;
  if (events && events.readyState !== EventSource.CLOSED) return;
  events = new EventSource("events");
  // The update after `open` covers the time without a stream.
  for (const type of ["open", "message", "error"]) events.addEventListener(type, update);
}

// Forms

/** Whether the node has accepted a form of this page. */
let isSubmitted = false;

/**
 * Sends a form, and shows a refusal in the form, so that its input stays.
 * @param {HTMLFormElement} form
 */
async function submit(form) {
  if (form.ariaBusy) return;
  const body = new URLSearchParams();
  for (const [name, value] of new FormData(form)) body.append(name, String(value));
  const at = body.get("at");
  if (at) body.set("at", `${new Date(at).toISOString().slice(0, 16)}Z`);
  form.ariaBusy = "true";
  form.querySelector(".problem")?.remove();
  const response = await fetch(form.action, { method: "POST", headers: FROM_SCRIPT, body }).catch(() => undefined);
  const next = response?.headers.get("Cellfs-Next");
  if (next) {
    isSubmitted = true;
    return location.assign(new URL(next, form.action));
  }
  const isSignedOut = response?.headers.has("Cellfs-Signed-Out");
  if (isSignedOut && !hasUnsavedText()) return location.reload();
  const ended = "Your session has ended, so this was not saved. Copy your text, and reload the page to sign in.";
  const problem = isSignedOut ? create("p", "notice red problem", ended) : problemOf((await response?.text()) ?? "");
  form.append(problem);
  problem.scrollIntoView({ block: "nearest" });
  form.ariaBusy = null;
}

function hasUnsavedText() {
  const editor = document.getElementById("editor");
  return editor instanceof HTMLTextAreaElement && editor.value !== editor.defaultValue;
}

/** @param {Element} button */
async function copy(button) {
  const code = button.previousElementSibling;
  if (!code) return;
  getSelection()?.selectAllChildren(code);
  try {
    await navigator.clipboard.writeText(code.textContent ?? "");
    button.textContent = "Copied";
  } catch {
    button.textContent = "Press Ctrl+C";
  }
}

// Selections and pictures

function countPicked() {
  const count = all(".pick:checked").length;
  document.getElementById("picked")?.replaceChildren(`${count} selected`);
  const master = document.querySelector("[data-pick-all]");
  if (!(master instanceof HTMLInputElement)) return;
  master.checked = count > 0 && count === all(".pick").length;
  master.indeterminate = count > 0 && !master.checked;
}

/** @param {Event} event */
function pick(event) {
  if (!(event.target instanceof HTMLInputElement)) return;
  if (event.target.matches("[data-pick-all]")) {
    for (const box of all(".pick")) Object.assign(box, { checked: event.target.checked });
  }
  countPicked();
}

/** @param {KeyboardEvent} event */
function turnPicture(event) {
  if (event.altKey || event.ctrlKey || event.metaKey || event.target instanceof HTMLInputElement) return;
  const relation = { ArrowLeft: "prev", ArrowRight: "next" }[event.key];
  if (relation) all(`a[rel=${relation}]`)[0]?.click();
}

function explainUnplayable() {
  for (const player of all("audio, video")) {
    if (player instanceof HTMLMediaElement && player.error) player.nextElementSibling?.removeAttribute("hidden");
  }
}

/** The address of the copy that the viewer shows. */
let pdfAddress = "";

/** Replaces the remark that stands for a PDF with the browser's viewer. */
async function showPdf() {
  const [remark] = all("[data-pdf]");
  const source = remark?.dataset.pdf;
  if (!source || !navigator.pdfViewerEnabled) return;
  remark.removeAttribute("data-pdf");
  remark.textContent = "Loading the preview…";
  const response = await fetch(source, { headers: FROM_SCRIPT }).catch(() => undefined);
  const isContent = response?.ok && response.headers.has("Content-Disposition");
  const bytes = isContent ? await response.blob().catch(() => undefined) : undefined;
  if (!remark.isConnected) return;
  if (!bytes) return remark.replaceChildren("The preview could not be loaded. Reload the page to try again.");
  URL.revokeObjectURL(pdfAddress);
  // The fixed type keeps the browser from running other content as a page.
  pdfAddress = URL.createObjectURL(new Blob([bytes], { type: "application/pdf" }));
  // The viewer's own toolbar would show and save the file under the random name of the copy.
  const viewer = { src: `${pdfAddress}#toolbar=0&view=FitH`, title: remark.dataset.title, referrerPolicy: "no-referrer" };
  remark.replaceWith(Object.assign(create("iframe", "preview"), viewer));
}

// Uploads

/** The end of the queue of uploads, which run one after the other. */
let uploads = Promise.resolve();
let uploadsLeft = 0;

/**
 * Asks whether to replace a file.
 * @param {HTMLElement} row
 * @returns {Promise<boolean>}
 */
function askToReplace(row) {
  const [replace, skip] = [create("button", "small danger", "Replace"), create("button", "small", "Skip")];
  const question = create("div", "actions", "This name exists already.", replace, skip);
  row.append(question);
  skip.focus();
  return new Promise((resolve) => {
    for (const button of [replace, skip]) {
      button.addEventListener("click", () => {
        question.remove();
        resolve(button === replace);
      });
    }
  });
}

function describeEndedSession() {
  return create("p", "notice red problem", "Your session has ended, so this was not uploaded. Reload the page to sign in.");
}

/**
 * Sends a file, and returns the node's refusal, if any. `fetch` reports no progress.
 * @param {string} url
 * @param {File} file
 * @param {HTMLProgressElement} bar
 * @returns {Promise<Element | undefined>}
 */
function send(url, file, bar) {
  const [request, body] = [new XMLHttpRequest(), new FormData()];
  body.append("file", file, "file");
  request.open("POST", url);
  request.setRequestHeader("Cellfs-Script", "1");
  request.upload.addEventListener("progress", (it) => bar.setAttribute("value", String(it.loaded / it.total)));
  return new Promise((resolve) => {
    request.addEventListener("loadend", () => {
      if (request.getResponseHeader("Cellfs-Signed-Out") !== null) return resolve(describeEndedSession());
      resolve(request.getResponseHeader("Cellfs-Next") ? undefined : problemOf(request.responseText));
    });
    request.send(body);
  });
}

/**
 * Queues an upload into the folder of the page.
 * @param {string} name The path from that folder.
 * @param {() => Promise<File>} open
 */
function upload(name, open) {
  const form = document.getElementById("upload");
  const folder = form?.getAttribute("action")?.split("?")[1] ?? "";
  const query = `?${folder}&name=${encodeURIComponent(name)}`;
  const [label, bar] = [create("bdi", "name", name), create("progress", "")];
  const row = create("li", "notice blue", label, bar);
  bar.ariaLabel = "Upload";
  const finish = (/** @type {string} */ color, /** @type {(Node | string)[]} */ ...content) => {
    row.className = `notice ${color}`;
    row.replaceChildren(...content);
  };
  const run = async () => {
    document.getElementById("uploads")?.prepend(row);
    const answer = await fetch(`tag${query}`, { headers: FROM_SCRIPT });
    const tag = await answer.text();
    if (answer.headers.has("Cellfs-Signed-Out")) return finish("red", label, describeEndedSession());
    if (!answer.ok) return finish("red", label, problemOf(tag));
    if (tag && form?.hasAttribute("data-new-only")) {
      return finish("red", label, create("p", "problem", "This name exists already. Give your file another name."));
    }
    if (tag && !(await askToReplace(row))) return finish("gray", "Skipped ", label);
    const problem = await send(`upload${query}&replaces=${encodeURIComponent(tag)}`, await open(), bar);
    if (problem) return finish("red", label, problem);
    finish("green", "Uploaded ", label);
    for (const older of all("#uploads > .green").slice(3)) older.remove();
  };
  uploadsLeft += 1;
  uploads = uploads
    .then(run)
    .catch(() => finish("red", label, " could not be read or sent."))
    .then(() => {
      uploadsLeft -= 1;
      // A page without events learns of its own uploads here.
      if (!events) update();
    });
}

/**
 * Uploads a dropped file, or the files of a dropped folder.
 * @param {FileSystemEntry} entry
 */
async function uploadEntry(entry) {
  if (entry.isFile) {
    const file = /** @type {FileSystemFileEntry} */ (entry);
    return upload(entry.fullPath.slice(1), () => new Promise((resolve, reject) => file.file(resolve, reject)));
  }
  const reader = /** @type {FileSystemDirectoryEntry} */ (entry).createReader();
  try {
    for (;;) {
      /** @type {FileSystemEntry[]} */
      const batch = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
      if (batch.length === 0) return;
      for (const inner of batch) await uploadEntry(inner);
    }
  } catch (error) {
    const row = create("li", "notice red", `${entry.name} could not be read: ${error}`);
    document.getElementById("uploads")?.prepend(row);
  }
}

function chooseFiles() {
  const chooser = Object.assign(create("input", ""), { type: "file", multiple: true });
  chooser.addEventListener("change", () => {
    for (const file of chooser.files ?? []) upload(file.name, async () => file);
  });
  chooser.click();
}

/** @param {DragEvent} event */
function drag(event) {
  if (!document.getElementById("upload") || !event.dataTransfer?.types.includes("Files")) return;
  event.preventDefault();
  document.body.classList.toggle("dropping", event.type === "dragover");
  if (event.type !== "drop") return;
  for (const item of event.dataTransfer.items) {
    const [entry, file] = [item.webkitGetAsEntry(), item.getAsFile()];
    if (entry) uploadEntry(entry);
    else if (file) upload(file.name, async () => file);
  }
}

// Sessions

/** Leads from a bookmark to the session of this browser. Unlike cookies, storage is per port. */
async function findSession() {
  if (document.body.classList.contains("guest")) return;
  const directory = new URL(".", location.href).href;
  if (document.getElementById("view")) return localStorage.setItem(SESSION_ENTRY, directory);
  const known = localStorage.getItem(SESSION_ENTRY);
  if (!known || !document.getElementById("sign-in") || !(await fetch(`${known}session`)).ok) return;
  location.replace(known + location.href.slice(directory.length).split("#")[0]);
}

document.addEventListener("submit", (event) => {
  if (!(event.target instanceof HTMLFormElement) || event.target.method !== "post") return;
  if (event.target.hasAttribute("data-plain")) return;
  event.preventDefault();
  submit(event.target);
});
document.addEventListener("click", (event) => {
  const button = event.target instanceof Element ? event.target.closest("button") : null;
  if (button?.matches("[data-copy]")) copy(button);
  if (button?.matches("[data-back]")) history.back();
  if (button?.matches("#upload button")) {
    event.preventDefault();
    chooseFiles();
  }
});
for (const type of ["pointerdown", "pointerup", "pointercancel", "contextmenu"]) {
  addEventListener(type, () => {
    isPressed = type === "pointerdown";
  });
}
document.addEventListener("change", pick);
document.addEventListener("keydown", turnPicture);
// The errors of players do not bubble.
document.addEventListener("error", explainUnplayable, true);
addEventListener("dragover", drag);
addEventListener("dragleave", drag);
addEventListener("drop", drag);
addEventListener("beforeunload", (event) => {
  if (uploadsLeft > 0 || (hasUnsavedText() && !isSubmitted)) event.preventDefault();
});
addEventListener("pageshow", () => {
  isSubmitted = false;
  for (const form of all("[aria-busy]")) form.ariaBusy = null;
  countPicked();
});
document.addEventListener("visibilitychange", listen);

localizeTimes(document);
fillProgressBars();
explainUnplayable();
showPdf();
document.getElementById("outcome")?.focus();
listen();
if (pollSeconds) setInterval(update, 1000 * pollSeconds);
// Without storage, a bookmark leads to the sign-in page.
findSession().catch(() => undefined);
