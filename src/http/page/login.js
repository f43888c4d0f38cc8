// The login dialog. The token is kept in memory only.

import { $, setText } from "./dom.js";

/** Calls `onLogin` after each successful login. */
export function setUpLogin(feed, gateway, onLogin) {
  feed.addEventListener("hello", ({ detail }) => ($("login-open").hidden = !detail.auth));
  // A reload discards the token, and everything that the user has read.
  $("logout").addEventListener("click", () => location.replace(location.pathname));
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
      $("password").value = "";
      setText($("login-says"), "");
      setText($("login-open"), gateway.user);
      $("logout").hidden = false;
      $("login-needed").hidden = true;
      $("login").close();
      onLogin();
    });
}
