// The connection that all views share. If its member fails or loses its quorum, the page switches to another one.

import { DirectStreams } from "./direct.js";
import { $, announce, el, setText, sync } from "./dom.js";
import { Feed, withoutSlash } from "./feed.js";
import { Model } from "./model.js";
import { Session } from "./session.js";

const BANNER_DELAY_MS = 500;

export const feed = new Feed(location.origin);
export const gateway = new Session(feed);
export const model = new Model();

const direct = new DirectStreams(feed, (journal) => model.addRecords(journal));
let bannerTimer = null;
/** A member that had no quorum when the user selected it. The page stays with it. */
let selected = null;

feed.addEventListener("hello", ({ detail }) => {
  setText($("about"), `Pontoon ${detail.version}, cluster ${detail.cluster}.`);
});

feed.addEventListener("members", ({ detail }) => {
  feed.addUrls(detail.members.flatMap((member) => member.urls));
  direct.complete(detail);
  model.addSample(detail);
  const here = detail.members.find((member) => member.here);
  drawMemberSelect(detail.members, here);
  if (detail.spare !== null && feed.base === selected) selected = null;
  // A member without a quorum cannot distinguish a partition from an outage.
  const isPartitioned = detail.spare === null || here?.isPartitioned;
  if (isPartitioned && feed.base !== selected && direct.withQuorum()) feed.switchTo(direct.withQuorum());
});

const firstSample = new Promise((resolve) => feed.addEventListener("members", resolve, { once: true }));

/** Resolves to the time by the member's clock, which stamps the changes. The browser's may be hours off. */
export const clusterTime = () => firstSample.then(() => model.now());

/** Lists the members that the page can connect to. */
function drawMemberSelect(all, here) {
  const reached = all.filter((member) => member.urls.length > 0);
  sync(
    $("through"),
    reached,
    (member) => member.id,
    (member) => el("option", { value: member.urls[0] }, member.name),
    (option, member) => {
      option.selected = member.id === here?.id;
    },
  );
}
$("through").addEventListener("change", (event) => {
  selected = withoutSlash(event.target.value);
  feed.switchTo(selected);
});

feed.addEventListener("journal", ({ detail }) => {
  model.addRecords(detail);
});

feed.addEventListener("lost", ({ detail }) => {
  const here = model.samples.at(-1)?.members.find((member) => member.here);
  // The next member usually responds at once, and the banner would only make the page jump.
  bannerTimer = setTimeout(() => ($("banner").hidden = false), BANNER_DELAY_MS);
  setText($("banner"), `${here?.name ?? detail} is not responding: connecting to another member…`);
});

feed.addEventListener("refused", ({ detail }) => {
  const advice = detail === location.origin ? "reload the page to use it" : "waiting for a member of this one…";
  setText($("banner"), `${detail} belongs to another cluster: ${advice}`);
});

feed.addEventListener("forbidden", ({ detail }) => {
  setText($("banner"), detail);
  $("banner").hidden = false;
});

feed.addEventListener("connected", () => {
  if (bannerTimer) announce("Connected to another member");
  clearTimeout(bannerTimer);
  $("banner").hidden = true;
});
