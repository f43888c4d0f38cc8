// Calls of a member's JSON gateway. This file needs no document, so a worker can use it.

/** etcd's API identifies an error only by its text, so `call` decodes that into the error's `kind`. */
const KINDS = {
  Compacted: "required revision has been compacted",
  InvalidAuthToken: "invalid auth token",
  LeaseNotFound: "lease not found",
  MessageTooLarge: "larger than max",
  NoSpace: "space exceeded",
  PermissionDenied: "permission denied",
  RequestTooLarge: "request is too large",
  TooManyOps: "too many operations",
  UserEmpty: "user name is empty",
};

export const errorOf = (kind, text) => Object.assign(new Error(text), { kind });

/** By default, a call goes to the member that the feed is connected to. */
export class Gateway {
  constructor(feed) {
    this.feed = feed;
    this.token = null;
    this.onLoginRequired = () => {};
  }

  async fetch(path, body, signal, base = this.feed.base, label = null) {
    // The gateway needs no content type, and without one a request to another member needs no CORS preflight.
    const headers = {
      ...(this.token && { authorization: this.token }),
      ...(label && { "pontoon-label": label }),
    };
    const query = this.feed.cluster ? `?cluster_id=${this.feed.cluster}` : "";
    return fetch(base + path + query, { method: "POST", headers, body: JSON.stringify(body), signal });
  }

  /** Resolves to the response; an error response is thrown. */
  async call(path, body, signal, base, label) {
    const { token } = this;
    const response = await this.fetch(path, body, signal, base, label);
    // The member refuses the page's host or origin in plain text, which names the setting.
    const isText = response.headers.get("content-type")?.startsWith("text/plain");
    if (isText && [403, 421].includes(response.status)) {
      this.feed.emit("forbidden", await response.text());
      throw errorOf("Forbidden", "the member refuses this page's address");
    }
    const message = await response.json().catch(() => ({}));
    if (response.ok) return message;
    const reason = String(message.message || message.error || response.statusText);
    const kind =
      response.status === 412 ? "OtherCluster" : Object.keys(KINDS).find((kind) => reason.includes(KINDS[kind]));
    if (kind !== "UserEmpty" && kind !== "InvalidAuthToken") throw errorOf(kind, reason);
    if (token === this.token) this.onLoginRequired();
    throw errorOf("NotLoggedIn", "you are not logged in");
  }
}

/** The message for a failed request. `fetch` reports network errors as a TypeError. */
export const errorText = (error) =>
  error.name === "TypeError" ? "this member is not responding: try again" : error.message;
