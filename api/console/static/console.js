// Live updates, dialogs and selection. Every page also works without this script.
const POLL_MS = 5000; // Some changes, such as worker heartbeats, publish no event.
const SETTLE_MS = 1500; // Summaries and notifications are written shortly after their event.
const MIN_REFRESH_GAP_MS = 400;
const STREAM_TIMEOUT_MS = 4000; // The server sends a message at least every two seconds.
const MAX_OUTPUT_LINES = 2000;

const root = document.documentElement.dataset.root;
const find = (selector, parent = document) => parent.querySelector(selector);
const findAll = (selector) => [...document.querySelectorAll(selector)];
const dialog = find("#dialog");
const indicator = find("#live");

// XMLHttpRequest parses HTML itself, so the page needs no Trusted Types policy. Status 0 is a network error.
function load(url, { isLive = false } = {}) {
  return new Promise((resolve) => {
    const request = new XMLHttpRequest();
    request.open("GET", url);
    request.responseType = "document";
    request.timeout = 30000;
    if (isLive) request.setRequestHeader("X-Live-Update", "1");
    request.onloadend = () => resolve(request);
    request.send();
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
  const isHeld = body.matches(":hover, :focus-within, :has(:checked)") && !button.disabled;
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
  if (live.isLoading || live.isPaused || document.hidden) return;
  Object.assign(live, { isLoading: true, isDirty: false });
  const startedAt = performance.now();
  const { status, response } = await load(location.href, { isLive: true });
  // Back off in proportion to the server's response time.
  setTimeout(() => {
    live.isLoading = false;
    if (live.isDirty) refresh();
  }, Math.max(MIN_REFRESH_GAP_MS, 2 * (performance.now() - startedAt)));
  if ([401, 403, 404].includes(status)) return leave();
  if (status !== 200) return showStatus("Reconnecting");
  if (dialog.open || live.isPaused) return;
  const row = find("tbody tr:hover");
  const top = row?.getBoundingClientRect().top;
  document.body.style.minHeight = row ? `${scrollY + innerHeight}px` : ""; // A shorter page would scroll.
  for (const id of ["#content", "#unread"]) if (find(id) && find(id, response)) morph(find(id), find(id, response));
  if (row?.isConnected) scrollBy(0, row.getBoundingClientRect().top - top);
  updateSelection();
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
    output.append(`${line.text.replace(/(?!\t)[\p{Cc}\p{Cf}]/gu, reveal)}\n`);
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
  all.parentNode.hidden = false;
  all.nextSibling.textContent = count ? `${count} selected` : "Select all";
  findAll("#bulk button").forEach((button) => (button.disabled = !count));
}

async function openDialog(href) {
  const url = new URL(href);
  if (indicator) url.searchParams.set("_back", location.pathname.slice(root.length) + location.search);
  const { response } = await load(url);
  if (!response || !find("#form-title", response)) return location.assign(url);
  dialog.replaceChildren(find("#action", response));
  dialog.showModal();
  find(".field :is(input, select, textarea)", dialog)?.focus();
}

document.addEventListener("click", async (event) => {
  findAll(".filters details[open]").forEach((menu) => (menu.open = menu.contains(event.target)));
  const target = event.target.closest("a, button");
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey) return;
  if (target.matches("[data-dialog]")) {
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
  if (form.matches("#bulk")) {
    event.preventDefault();
    openDialog(`${submitter.formAction}?${new URLSearchParams(new FormData(form))}`);
  } else if (form.matches(".filters")) {
    event.preventDefault();
    location.search = new URLSearchParams([...new FormData(form)].filter(([, value]) => value));
  } else if (submitter) {
    // Ignore a double click. A download does not leave the page, so the button is enabled again.
    setTimeout(() => (submitter.disabled = true)); // Later, or the form would omit the button's value.
    setTimeout(() => (submitter.disabled = false), 5000);
  }
});

document.addEventListener("change", ({ target }) => {
  if (target.id === "select-all") findAll("[form=bulk]").forEach((box) => (box.checked = target.checked));
  const menu = target.closest(".filters details");
  if (menu) {
    const labels = [...menu.querySelectorAll("label:has(:checked)")].map((label) => label.textContent.split(" (")[0]);
    find("summary", menu).textContent = labels.join(", ") || "Any";
  }
  updateSelection();
});

document.addEventListener("mouseover", ({ target }) => {
  const cell = target.closest("td");
  if (cell && cell.scrollWidth > cell.clientWidth) cell.title = cell.textContent;
});

document.addEventListener("keydown", (event) => {
  const isTyping = event.target.matches("input:not([type=checkbox]), textarea, select");
  if (isTyping || dialog.open || event.ctrlKey || event.metaKey || event.altKey) return;
  const search = find("#search");
  if (event.key === "Escape") find(".filters details[open]")?.removeAttribute("open");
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
find("[aria-invalid]")?.focus();
addEventListener("pageshow", updateSelection);
