// The page's URLs, such as #/keys?key=app/name. They are fragments, so keys never reach a proxy's log.
// Parameters are binary strings (key-bytes.js), so every key has a URL.

const encode = (bytes) =>
  String(bytes).replace(/[^\w/.:~-]/g, (char) => `%${char.charCodeAt(0).toString(16).padStart(2, "0")}`);
const decode = (text) => text.replace(/%([\da-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));

/** The URL of a view. Empty parameters are omitted. */
export function href(view, params = {}) {
  const pairs = Object.entries(params).filter(([, value]) => value);
  const query = pairs.map(([name, value]) => `${name}=${encode(value)}`).join("&");
  return `#/${view}${query && "?"}${query}`;
}

/** The view and the parameters in the address bar. */
export function currentRoute() {
  const [, view = "overview", query = ""] =
    location.hash.match(/^#\/(overview|keys|changes|raft)(?:\?(.*))?$/) ?? [];
  const pairs = [...query.matchAll(/([^&=]+)=([^&]*)/g)].map(([, name, value]) => [name, decode(value)]);
  return { view, params: Object.fromEntries(pairs) };
}

export function navigate(view, params) {
  location.hash = href(view, params);
}

/** Records the state of a view in its tab and, if it is shown, in the address bar. Does not navigate. */
export function remember(view, params) {
  document.getElementById(`tab-${view}`).href = href(view, params);
  if (currentRoute().view === view) history.replaceState(null, "", href(view, params));
}
