// @ts-check
// Replaces the page's content every few seconds, without the flicker of a reload.

const INTERVAL_MS = 3000;

async function refresh() {
  const offline = /** @type {HTMLElement} */ (document.getElementById("offline"));
  try {
    // Without the credentials that the address may hold, which fetch rejects.
    const response = await fetch(location.origin + location.pathname, { signal: AbortSignal.timeout(INTERVAL_MS) });
    const main = new DOMParser().parseFromString(await response.text(), "text/html").querySelector("main");
    offline.hidden = main !== null;
    // Selected text is about to be copied.
    if (main && getSelection()?.isCollapsed !== false) document.querySelector("main")?.replaceWith(main);
  } catch {
    offline.hidden = false;
  }
}

setInterval(() => document.hidden || refresh(), INTERVAL_MS);
