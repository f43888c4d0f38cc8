// The gateway, with the user who has logged in.

import { Gateway } from "./gateway.js";
import { readPermissions } from "./permissions.js";

export class Session extends Gateway {
  constructor(feed) {
    super(feed);
    this.user = null;
    /** See permissions.js. Without authentication, everyone is root. */
    this.isRoot = false;
    this.readable = null;
    feed.addEventListener("hello", ({ detail }) => this.user || (this.isRoot = !detail.auth));
  }

  async logIn(name, password) {
    const { token } = await this.call("/v3/auth/authenticate", { name, password });
    await this.actAs(name, token);
  }

  /** Without a token, the browser's certificate must authenticate the user. */
  async actAs(name, token) {
    this.token = token;
    Object.assign(this, await readPermissions(this, name));
    this.user = name;
  }
}
