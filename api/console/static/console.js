// Live updates, dialogs, selection and the side panel. Every page also works without this script.
const POLL_MS = 5000; // Some changes, such as worker heartbeats, publish no event.
const SETTLE_MS = 1500; // Summaries and notifications are written shortly after their event.
const MIN_REFRESH_GAP_MS = 400;
const STREAM_TIMEOUT_MS = 4000; // The server sends a message at least every two seconds.
const MAX_OUTPUT_LINES = 2000;
const ESCAPE_CODE = /\x1b\[[0-?]*[ -/]*[@-~]/g; // Such as a color.

const root = document.documentElement.dataset.root;
const find = (selector, parent = document) => parent.querySelector(selector);
const findAll = (selector) => [...document.querySelectorAll(selector)];
const dialog = find("#dialog");
const indicator = find("#live");
const side = find("#side");
const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;

// The server shows times in this zone from the next request on.
document.cookie = `runlane-zone=${zone}; path=${root}; max-age=31536000; samesite=lax${location.protocol === "https:" ? "; secure" : ""}`;

// XMLHttpRequest parses HTML itself, so the page needs no Trusted Types policy. Status 0 is a network error.
function load(url, { isLive = false, body = null } = {}) {
  return new Promise((resolve) => {
    const request = new XMLHttpRequest();
    request.open(body ? "POST" : "GET", url);
    request.responseType = "document";
    request.timeout = 30000;
    if (isLive) request.setRequestHeader("X-Live-Update", "1");
    request.onloadend = () => resolve(request);
    request.send(body);
  });
}

// Update `node` in place to match `next`, which preserves focus, selection and scroll positions.
function morph(node, next) {
  if (node.isEqualNode(next)) return;
  if (node.nodeName !== next.nodeName || node.id !== next.id) return node.replaceWith(next);
  if (node.nodeType !== Node.ELEMENT_NODE) return void (node.nodeValue = next.nodeValue);
  if ("static" in node.dataset && "static" in next.dataset) return;
  if (find(":scope > .card > #output:not(:empty)", node)) return; // Output cannot be fetched again.
  if (node.nodeName === "TBODY" && find("[data-key]", node)) return morphRows(node, next);
  if (node.nodeName === "DETAILS") next.open = node.open;
  for (const name of node.getAttributeNames()) if (!next.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of next.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  const [children, nextChildren] = [[...node.childNodes], [...next.childNodes]];
  nextChildren.forEach((child, index) => (children[index] ? morph(children[index], child) : node.append(child)));
  children.slice(nextChildren.length).forEach((child) => child.remove());
}

// While a table is in use, its rows change in place and new ones wait behind a button.
function morphRows(body, next) {
  const button = find(".held", body.closest(".card"));
  const isHeld = body.matches(":hover, :focus-within, :has(:checked, [aria-current])") && !button.disabled;
  const remaining = new Map([...body.rows].map((row) => [row.dataset.key, row]));
  const rows = [...next.rows].map((nextRow) => {
    const row = remaining.get(nextRow.dataset.key);
    remaining.delete(nextRow.dataset.key);
    if (row) morph(row, nextRow);
    return row ?? nextRow;
  });
  const added = rows.filter((row) => row.parentNode !== body).length;
  if (isHeld) remaining.forEach((row) => row.classList.add("outdated"));
  else if (remaining.size || rows.some((row, index) => row !== body.rows[index])) body.replaceChildren(...rows);
  Object.assign(button, { hidden: !(isHeld && added), disabled: false, textContent: `${added} new` });
}

// The stream only signals changes. Each refresh loads the whole page, so a lost message loses no data.
const live = { stream: null, status: "Connecting", isPaused: false, isLoading: false, isDirty: false };

function showStatus(status = live.status) {
  live.status = status;
  const text = live.isPaused ? "Paused" : status;
  if (indicator.textContent !== text) indicator.firstChild.textContent = text;
  indicator.className = { Live: "good", Reconnecting: "warn" }[text] ?? "idle";
}

async function refresh() {
  live.isDirty = true;
  if (live.isLoading || live.isPaused || document.hidden || indicator?.hidden) return;
  Object.assign(live, { isLoading: true, isDirty: false });
  const [startedAt, url] = [performance.now(), location.href];
  const { status, response } = await load(url, { isLive: true });
  // Back off in proportion to the server's response time.
  setTimeout(() => {
    live.isLoading = false;
    if (live.isDirty) refresh();
  }, Math.max(MIN_REFRESH_GAP_MS, 2 * (performance.now() - startedAt)));
  if ([401, 403, 404].includes(status)) return leave();
  if (status !== 200) return showStatus("Reconnecting");
  if (dialog.open || live.isPaused || url !== location.href) return;
  const row = find("tbody tr:hover");
  const top = row?.getBoundingClientRect().top;
  document.body.style.minHeight = row ? `${scrollY + innerHeight}px` : ""; // A shorter page would scroll.
  for (const id of ["#content", "#unread"]) if (find(id) && find(id, response)) morph(find(id), find(id, response));
  if (row?.isConnected) scrollBy(0, row.getBoundingClientRect().top - top);
  updateSelection();
  revealStep();
  if (panel.key) refreshPanel();
}

// Center a newly selected step in its graph, and in the list that replaces the graph on a phone.
function revealStep() {
  const id = find(".graph [aria-current]")?.id;
  if (id === live.revealedStep) return;
  live.revealedStep = id;
  for (const step of findAll(":is(.graph, .steps) [aria-current]")) {
    const frame = step.closest(".graph, .steps");
    const [inner, outer] = [step.getBoundingClientRect(), frame.getBoundingClientRect()];
    frame.scrollBy(inner.x - outer.x + (inner.width - outer.width) / 2, inner.y - outer.y + (inner.height - outer.height) / 2);
  }
}

// An open form stays, so that its input survives signing in again.
function leave() {
  if (dialog.open) find("#content").replaceChildren();
  else location.reload();
}

// Hidden tabs disconnect, because browsers allow only six HTTP/1.1 connections per host.
function connect() {
  live.stream?.close();
  clearTimeout(live.watchdog);
  if (document.hidden) return;
  const reconnectAfter = (delay) => {
    clearTimeout(live.watchdog);
    live.watchdog = setTimeout(() => {
      showStatus("Reconnecting");
      connect();
    }, delay);
  };
  reconnectAfter(STREAM_TIMEOUT_MS);
  live.stream = new EventSource(`${root}/live`);
  live.stream.onerror = () => showStatus("Reconnecting");
  live.stream.addEventListener("signed-out", leave);
  live.stream.onmessage = ({ data }) => {
    if (data === "busy") live.stream.close();
    showStatus(data === "busy" ? "Polling" : "Live");
    reconnectAfter(data === "busy" ? 6 * POLL_MS : STREAM_TIMEOUT_MS);
    if (data !== "changed") return;
    refresh();
    clearTimeout(live.settle);
    live.settle = setTimeout(refresh, SETTLE_MS);
  };
}

function followOutput(output) {
  let stream;
  let last = { attempt: 0, number: -1 };
  const append = ({ data }) => {
    const line = JSON.parse(data);
    const skipped = line.number - (line.attempt === last.attempt ? last.number + 1 : 0);
    if (skipped < 0) return; // Repeated after a reconnection.
    last = line;
    const isAtEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 8;
    const reveal = (character) => `⟦U+${character.codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}⟧`;
    if (skipped) output.append(`… ${skipped} lines skipped\n`);
    output.append(`${line.text.replace(ESCAPE_CODE, "").replace(/(?!\t)[\p{Cc}\p{Cf}]/gu, reveal)}\n`);
    while (output.childNodes.length > MAX_OUTPUT_LINES) output.firstChild.remove();
    if (isAtEnd) output.scrollTop = output.scrollHeight;
  };
  const open = () => {
    stream?.close();
    if (document.hidden) return;
    stream = new EventSource(output.dataset.source);
    stream.addEventListener("line", append);
    stream.addEventListener("end", ({ data }) => {
      if (![null, "pending", "in_progress"].includes(JSON.parse(data).status)) stream.close();
    });
  };
  document.addEventListener("visibilitychange", open);
  open();
}

function updateSelection() {
  const all = find("#select-all");
  if (!all) return;
  const boxes = findAll("[form=bulk]");
  const count = boxes.filter((box) => box.checked).length;
  Object.assign(all, { checked: count === boxes.length, indeterminate: count > 0 && count < boxes.length });
  find("#bulk span").textContent = `${count} selected`;
}

// The list is replaced in place, so that the focus and an open menu stay for the next choice.
async function applyFilters(form) {
  const getUrl = () => `${location.pathname}?${new URLSearchParams([...new FormData(form)].filter(([, value]) => value))}`;
  const url = getUrl();
  if (url === live.requestedFilters) return; // Enter both changes and submits a search box.
  live.requestedFilters = url;
  const { status, response } = await load(url);
  live.requestedFilters = null;
  if (url !== getUrl()) return; // The filters have changed again.
  if (status !== 200 || (find("#live", response) && !indicator)) return location.assign(url);
  if (indicator) indicator.hidden = !find("#live", response); // A search is too costly to repeat.
  find(".fold", response).ariaExpanded = find(".fold").ariaExpanded;
  findAll(".filters, #bulk").forEach((each) => delete each.dataset.static);
  panel.earlierPages = [];
  showList(url, response);
  form.reset();
}

function showList(url, page) {
  history.replaceState(null, "", url);
  listRows().forEach((row) => row.remove());
  morph(find("#content"), find("#content", page));
  updateSelection();
}

async function openDialog(href, back = location.pathname + location.search) {
  const url = new URL(href);
  if (indicator) url.searchParams.set("_back", back.slice(root.length));
  const { response } = await load(url);
  if (!response || !find("#form-title", response)) return location.assign(url);
  showForm(response);
}

function showForm(page) {
  dialog.replaceChildren(find("#action", page));
  if (!dialog.open) dialog.showModal();
  (find("[aria-invalid]", dialog) ?? find(".field :is(input, select, textarea)", dialog))?.focus();
  if (!find("[aria-invalid]", dialog)) dialog.scrollTop = 0; // A long preview must be read from its start.
}

// The side panel shows a row's own page. While it is open, rows that leave the filter stay in their place.
const panel = { key: null, form: null, earlierPages: [], version: 0 };
const listRows = (page = document) => [...page.querySelectorAll("#content > .block > .card tbody tr")];
const currentRow = () => listRows().find((row) => row.dataset.key === panel.key);
const announce = (text) => (find("[role=status]", side).textContent = text);

function markCurrentRow() {
  for (const row of listRows()) row.ariaCurrent = row.dataset.key === panel.key ? "true" : null;
}

// Commands wait for each other, so that a decision never applies to a row that is not yet shown.
async function runInPanel(command) {
  if (side.ariaBusy === "true") return;
  side.ariaBusy = "true";
  panel.version += 1;
  try {
    await command();
  } finally {
    side.ariaBusy = "false";
  }
}

function fillPanel(page) {
  const [content, title] = [find("#content", page), find("h1", page)];
  const heading = Object.assign(document.createElement("h2"), { tabIndex: -1 });
  const link = { href: side.dataset.path + panel.key, textContent: title.textContent };
  heading.append(Object.assign(document.createElement("a"), link));
  title.replaceWith(heading);
  const keys = JSON.parse(side.dataset.keys);
  for (const button of content.querySelectorAll(".heading [data-dialog]")) {
    const key = keys[button.getAttribute("href").split("?")[0].split("/").pop()];
    if (!key) continue;
    button.ariaKeyShortcuts = key;
    button.append(Object.assign(document.createElement("kbd"), { textContent: key, ariaHidden: "true" }));
  }
  content.id = "side-page";
  morph(find("#side-page"), content);
}

async function refreshPanel() {
  markCurrentRow();
  if (side.ariaBusy === "true") return;
  const version = panel.version;
  const { status, response } = await load(side.dataset.path + panel.key, { isLive: true });
  if (status === 200 && version === panel.version) fillPanel(response);
}

async function showRow(row, message = "") {
  const { status, response } = await load(side.dataset.path + row.dataset.key);
  if (!status && panel.key) return announce("The server did not respond. Try again.");
  if (status !== 200 && status !== 404) return location.assign(side.dataset.path + row.dataset.key);
  panel.key = row.dataset.key;
  fillPanel(response);
  side.hidden = false;
  side.scrollTop = 0;
  markCurrentRow();
  announce(message);
  currentRow()?.scrollIntoView({ block: "nearest" });
  find("#side-page h2").focus({ preventScroll: true });
}

// Return the rows of another page of the list, which replaces the present one. Return none if it fails.
async function turnPage(url) {
  const { status, response } = await load(url);
  if (status !== 200 || !listRows(response).length) return [];
  showList(url, response);
  return listRows();
}

async function showNext(message = "") {
  let row = currentRow() ? currentRow().nextElementSibling : listRows()[0];
  if (!row) {
    // Rows that left the filter have made room for others, which the next page would skip.
    const [url, known] = [location.href, new Set([panel.key, ...listRows().map((each) => each.dataset.key)])];
    const { status, response } = await load(url);
    if (status !== 200) return announce(`${message} The list could not be loaded. Try again.`);
    const moved = listRows(response).filter((each) => !known.has(each.dataset.key));
    const next = find("[rel=next]", response)?.getAttribute("href");
    listRows().at(-1)?.after(...moved);
    [row] = moved.length || !next ? moved : await turnPage(next);
    if (location.href !== url) panel.earlierPages.push(url);
    if (!row && next) return announce(`${message} The next page could not be loaded. Try again.`);
  }
  return row ? showRow(row, message) : announce(`${message} This is the end of the list.`);
}

async function showPrevious() {
  let row = currentRow()?.previousElementSibling;
  while (!row && panel.earlierPages.length) row = (await turnPage(panel.earlierPages.pop())).at(-1);
  return row ? showRow(row) : announce("This is the top of the page.");
}

function closePanel() {
  const row = currentRow();
  panel.key = null;
  side.hidden = true;
  markCurrentRow();
  (row ? find("a", row) : find("#main")).focus();
}

function selectRow() {
  const box = currentRow()?.querySelector("[form=bulk]");
  box?.click();
  if (box) announce(`${box.checked ? "Selected" : "Deselected"}. ${find("#bulk span").textContent}.`);
}

async function openPanelDialog(button) {
  const url = new URL(button.dataset.decision ?? button.href, location.href);
  if (button.matches("[data-decision]")) url.searchParams.set("ids", panel.key);
  await openDialog(url, side.dataset.path + panel.key);
  if (button.matches("[data-decision]")) find(".field [required]", dialog)?.focus();
  panel.form = find("#action", dialog);
}

async function submitInPanel(form) {
  const values = new FormData(form);
  const { status, response } = await load(form.action, { body: new URLSearchParams(values) });
  if (response && find("#form-title", response)) {
    showForm(response);
    panel.form = find("#action", dialog);
  } else if (status === 200) {
    const message = find("#flash", response)?.textContent ?? "";
    dialog.close();
    fillPanel(response);
    announce(message);
    if (values.get("status")) await showNext(message);
  } else if (status) form.submit(); // It was refused. Show why, or ask to sign in again.
  else Object.assign(find("p", form), { role: "alert", className: "error", textContent: "No response. Try again." });
}

function closeMenu(menu) {
  if (menu.contains(document.activeElement)) find("summary", menu).focus();
  menu.open = false;
}

const PANEL_COMMANDS = { next: showNext, previous: showPrevious, select: selectRow, close: closePanel };

document.addEventListener("click", async (event) => {
  const target = event.target.closest("a, button");
  findAll(".menu[open]").forEach((menu) => (!target && menu.contains(event.target)) || closeMenu(menu));
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey) return;
  const row = side && listRows().find((each) => each.contains(target));
  if (row && target.pathname === side.dataset.path + row.dataset.key) {
    event.preventDefault();
    runInPanel(() => showRow(row));
  } else if (target.matches("[data-side]")) {
    runInPanel(PANEL_COMMANDS[target.dataset.side]);
  } else if (target.matches("#side [data-dialog]")) {
    event.preventDefault();
    runInPanel(() => openPanelDialog(target));
  } else if (target.matches(".fold")) {
    target.ariaExpanded = "true";
    find(".rare :is(summary, input)").focus();
  } else if (target.matches("[data-dialog]")) {
    event.preventDefault();
    openDialog(target.href);
  } else if (target.matches("dialog [data-close]")) {
    event.preventDefault();
    dialog.close();
  } else if (target.matches("[data-copy]")) {
    await navigator.clipboard.writeText(find("pre", target.closest(".card")).textContent);
    target.textContent = "Copied";
    setTimeout(() => (target.textContent = "Copy"), 2000);
  } else if (target.matches(".held")) {
    target.disabled = true;
    refresh();
  } else if (target === indicator) {
    live.isPaused = !live.isPaused;
    showStatus();
    refresh();
  }
});

document.addEventListener("submit", (event) => {
  const { target: form, submitter } = event;
  if (form === panel.form) {
    event.preventDefault();
    runInPanel(() => submitInPanel(form));
  } else if (form.matches("#bulk")) {
    event.preventDefault();
    openDialog(`${submitter.formAction}?${new URLSearchParams(new FormData(form))}`);
  } else if (form.matches(".filters")) {
    event.preventDefault();
    applyFilters(form);
  } else if (submitter) {
    // Ignore a double click. A download does not leave the page, so the button is enabled again.
    setTimeout(() => (submitter.disabled = true)); // Later, or the form would omit the button's value.
    setTimeout(() => (submitter.disabled = false), 5000);
  }
});

// Times travel in UTC, so that a link to a filtered list means the same to every reader.
document.addEventListener("formdata", ({ target, formData }) => {
  for (const input of target.querySelectorAll("[data-zone]")) {
    if (!input.value || input.dataset.zone === "UTC") continue;
    formData.set(input.name, new Date(input.value).toISOString().replace(".000Z", "Z"));
  }
});

document.addEventListener("change", ({ target }) => {
  if (target.id === "select-all") findAll("[form=bulk]").forEach((box) => (box.checked = target.checked));
  const isPartialYear = /^0\d{3}-/.test(target.value);
  if (target.form?.matches(".filters") && !isPartialYear) applyFilters(target.form);
  updateSelection();
});

document.addEventListener("mouseover", ({ target }) => {
  const cell = target.closest("td");
  if (cell && cell.scrollWidth > cell.clientWidth) cell.title = cell.textContent;
});

document.addEventListener("keydown", (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey) && dialog.open) find("#action", dialog).requestSubmit();
  if (event.key === "Escape" && find(".menu[open]")) return closeMenu(find(".menu[open]"));
  const isTyping = event.target.matches("input:not([type=checkbox]), textarea, select");
  if (isTyping || dialog.open || event.ctrlKey || event.metaKey || event.altKey) return;
  const search = find("#search");
  if (side?.ariaBusy === "true" && event.key.length === 1) return; // Meant for a form that is still loading.
  const shortcut = findAll("#side [aria-keyshortcuts]").find((each) => each.ariaKeyShortcuts === event.key);
  if (shortcut && (panel.key || event.key === "j")) {
    event.preventDefault();
    shortcut.click();
  }
  if (event.key === "p") indicator?.click();
  if (event.key === "/" && search) {
    event.preventDefault();
    search.focus();
  }
});

if (indicator) {
  indicator.hidden = false;
  document.addEventListener("visibilitychange", connect);
  dialog.addEventListener("close", refresh);
  setInterval(refresh, POLL_MS);
  connect();
}
if (find("#output")) followOutput(find("#output"));
revealStep();
find("[aria-invalid]")?.focus();
addEventListener("pageshow", updateSelection);
