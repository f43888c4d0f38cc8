// The connection that all views share. If its member fails, the page switches to another one.

import { $, announce, el, setText, sync } from "./dom.js";
import { Feed, GatewayClient } from "./feed.js";
import { Model } from "./model.js";
import { reportedProblems } from "./problems.js";

const BANNER_DELAY_MS = 500;

export const feed = new Feed(location.origin);
export const gateway = new GatewayClient(feed);
export const model = new Model();

let bannerTimer = null;
/** Members that the page has left because of their current network problem. */
const avoided = new Set();

feed.addEventListener("hello", ({ detail }) => {
  model.electionMs = detail.election_ms;
  setText($("about"), `Pontoon ${detail.version}, cluster ${detail.cluster}.`);
});

feed.addEventListener("members", ({ detail }) => {
  model.addSample(detail);
  feed.addUrls(detail.members.flatMap((member) => member.urls));
  const here = detail.members.find((member) => member.here);
  drawMemberSelect(detail.members, here);
  avoidIsolatedMember(detail, here);
});

const firstSample = new Promise((resolve) => feed.addEventListener("members", resolve, { once: true }));

/** Resolves to the time by the member's clock, which stamps the changes. The browser's may be hours off. */
export const clusterTime = () => firstSample.then(() => model.now());

/** A member that cannot reach its peers cannot show them either, so the page tries another one, once. */
function avoidIsolatedMember(sample, here) {
  const problems = reportedProblems(sample);
  if (problems.length === 0) avoided.clear();
  const isIsolated = problems.some(
    ({ member, problem }) => member === here?.id && ["outbound-blocked", "partitioned"].includes(problem),
  );
  if (!isIsolated || avoided.has(here.id) || sample.members.some((member) => member.alive && !member.here))
    return;
  avoided.add(here.id);
  feed.switchTo(feed.bases[(feed.at + 1) % feed.bases.length]);
}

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
$("through").addEventListener("change", (event) => feed.switchTo(event.target.value));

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

feed.addEventListener("connected", () => {
  if (bannerTimer) announce("Connected to another member");
  clearTimeout(bannerTimer);
  $("banner").hidden = true;
});
