// @ts-check
// Keeps the page current. It changes only what differs, so that the selection, the focus and scrolling stay.

const INTERVAL_MS = 3000;
const TIMEOUT_MS = 4000;

/** @param {Node} node */
function keyOf(node) {
  return node instanceof Element ? `${node.nodeName} ${node.getAttribute("data-key") ?? ""}` : node.nodeName;
}

/**
 * Makes `shown` equal to `fresh`, which has the same key.
 * @param {Node} shown
 * @param {Node} fresh
 */
function patch(shown, fresh) {
  if (!(shown instanceof Element && fresh instanceof Element)) {
    if (shown.nodeValue !== fresh.nodeValue) shown.nodeValue = fresh.nodeValue;
    return;
  }
  for (const name of shown.getAttributeNames()) if (!fresh.hasAttribute(name)) shown.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  const present = Map.groupBy(shown.childNodes, keyOf);
  const pairs = [...fresh.childNodes].map((node) => ({ node, old: present.get(keyOf(node))?.shift() }));
  for (const gone of [...present.values()].flat()) gone.remove();
  let next = shown.firstChild;
  for (const { node, old } of pairs) {
    if (old && old === next) next = old.nextSibling;
    else shown.insertBefore(old ?? node, next);
    if (old) patch(old, node);
  }
}

/** @param {string | null} reason Why the page is not current. */
function showOutdated(reason) {
  const banner = /** @type {HTMLElement} */ (document.getElementById("outdated"));
  document.body.classList.toggle("outdated", reason !== null);
  banner.hidden = reason === null;
  const fresh = /** @type {HTMLElement} */ (banner.cloneNode());
  if (reason !== null) {
    const links = [...document.querySelectorAll("nav a")].map((link) => link.cloneNode(true));
    fresh.append(`${reason} Whether writes work is UNKNOWN, and the page shows an old state.${links.length ? " Other members:" : ""}`, ...links);
  }
  patch(banner, fresh);
}

/** @returns {Promise<string | null>} Why it has failed. */
async function load() {
  try {
    // Without the credentials that the address may hold, which fetch rejects.
    const address = `${location.origin}${location.pathname}?refresh=1`;
    const response = await fetch(address, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.status === 401 || response.status === 403) return "This member refuses the password. Reload to log in.";
    const fresh = new DOMParser().parseFromString(await response.text(), "text/html").querySelector("main");
    if (!fresh) return `This member answers with HTTP status ${response.status}.`;
    patch(/** @type {HTMLElement} */ (document.querySelector("main")), fresh);
    return null;
  } catch {
    return "This member does not respond.";
  }
}

let isLoading = false;
let loadedAt = Date.now();

async function refresh() {
  if (document.hidden || isLoading) return;
  // The tab was hidden, or the device asleep.
  if (Date.now() - loadedAt > 2 * INTERVAL_MS + TIMEOUT_MS) showOutdated("Asking the member again.");
  isLoading = true;
  showOutdated(await load());
  isLoading = false;
  loadedAt = Date.now();
}

setInterval(refresh, INTERVAL_MS);
document.addEventListener("visibilitychange", refresh);
