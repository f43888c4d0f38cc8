// The web page of a member. This file shows the view that the URL names.
//
// A view has show(params) and, optionally, hide(), and reset() for a change of user. Hidden views keep their
// state, so switching between them never loses a draft.

import { ChangesView } from "./changes.js";
import { cancelConfirmation } from "./confirm.js";
import { feed, gateway, model } from "./connection.js";
import { $, formatZone, isShortcut, setText } from "./dom.js";
import { KeysView } from "./keys.js";
import { setUpLogin } from "./login.js";
import { Overview } from "./overview.js";
import { drawReadable, startPrefix } from "./permissions.js";
import { raftView } from "./raft.js";
import { currentRoute, remember } from "./route.js";

const views = {
  overview: new Overview(feed, gateway, model),
  keys: new KeysView(gateway),
  changes: new ChangesView(gateway),
  raft: raftView,
};

function showRoute() {
  const { view, params } = currentRoute();
  const focused = document.activeElement;
  if ($(`view-${view}`).hidden) cancelConfirmation();
  for (const name of Object.keys(views)) {
    $(`view-${name}`).hidden = name !== view;
    $(`tab-${name}`).ariaCurrent = name === view ? "page" : null;
    if (name !== view) views[name].hide?.();
  }
  if (focused.closest("[hidden]")) {
    $("main").focus();
    scrollTo(0, 0);
  }
  document.title = `${$(`tab-${view}`).textContent} – Pontoon`;
  drawReadable(gateway, view);
  // Sizes count only readable keys, so they need no prefix.
  if (["keys", "changes"].includes(view) && !params.sizes) params.prefix ||= startPrefix(gateway, params.key);
  remember(view, params);
  views[view].show(params);
}

setUpLogin(feed, gateway, () => {
  for (const view of Object.values(views)) view.reset?.();
  showRoute();
});
addEventListener("hashchange", showRoute);
showRoute();

setText($("zone"), `Times are in ${formatZone(Date.now())}.`);
for (const label of document.querySelectorAll(".zone")) setText(label, `(${formatZone(Date.now())})`);
$("skip").addEventListener("click", () => $("main").focus());

addEventListener("keydown", (event) => {
  if (!isShortcut(event)) return;
  const view = event.key === "/" ? "keys" : Object.keys(views)[Number(event.key) - 1];
  if (!view) return;
  event.preventDefault();
  history.pushState(null, "", $(`tab-${view}`).href);
  showRoute();
  $(event.key === "/" ? "query" : `tab-${view}`).focus();
});
