// The user of the page: from the login dialog, from before a reload, or from the browser's certificate.
//
// The token is kept in the tab's session storage, which the browser discards with the tab.

import { $, setText } from "./dom.js";

const SESSION = "pontoon-session";

/** Calls `onLogin` whenever the user has changed. */
export function setUpLogin(feed, gateway, onLogin) {
  const showUser = () => {
    setText($("login-open"), gateway.user);
    // A certificate cannot be logged out.
    $("logout").hidden = !gateway.token;
    $("login-needed").hidden = true;
    onLogin();
  };
  const session = JSON.parse(sessionStorage.getItem(SESSION));
  // The views send their first requests before the member's `hello` event.
  gateway.token = session?.token ?? null;

  feed.addEventListener("hello", async ({ detail }) => {
    $("login-open").hidden = !detail.auth;
    if (!detail.auth || gateway.user) return;
    const candidates = [session, detail.user && { user: detail.user, token: null }].filter(Boolean);
    for (const { user, token } of candidates) {
      try {
        await gateway.actAs(user, token);
        return showUser();
      } catch (error) {
        // After a network error, the next member's `hello` repeats this.
        if (!error.kind) return;
        sessionStorage.removeItem(SESSION);
        gateway.token = null;
      }
    }
  });
  $("logout").addEventListener("click", () => {
    sessionStorage.removeItem(SESSION);
    // A reload discards everything that the user has read.
    location.replace(location.pathname);
  });
  gateway.onLoginRequired = () => ($("login-needed").hidden = false);
  for (const id of ["login-open", "login-now"]) $(id).addEventListener("click", () => $("login").showModal());
  $("login")
    .querySelector("form")
    .addEventListener("submit", async (event) => {
      if (event.submitter?.value !== "ok") return;
      event.preventDefault();
      try {
        await gateway.logIn($("user").value, $("password").value);
      } catch (error) {
        return setText($("login-says"), error.message);
      }
      sessionStorage.setItem(SESSION, JSON.stringify({ user: gateway.user, token: gateway.token }));
      $("password").value = "";
      setText($("login-says"), "");
      $("login").close();
      showUser();
    });
}
