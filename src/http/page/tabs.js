// Shares the browser's connections between the tabs of this page.
//
// A browser opens at most six HTTP/1.1 connections to a host, for all tabs together, and each stream holds
// one. Once streams hold them all, every other request waits forever. So only the most recently used tabs
// keep their streams. The others pause until they are used again, or until a tab is closed.

/** The remaining connections serve ordinary requests. */
const MAX_STREAMS = 4;

const channel = new BroadcastChannel("pontoon-streams");
/** The fraction breaks ties. */
const own = { id: Math.random(), usedAt: Math.random(), streams: 0 };
const others = new Map();
/** For each stream of this tab, the function that opens it. It gets the signal that closes the stream. */
const streams = new Set();
let running = null;
let isLeft = false;

export const isPaused = () => running === null;

function update() {
  const newer = [...others.values()].filter(({ usedAt }) => usedAt > own.usedAt);
  const mayRun = !isLeft && newer.reduce((sum, tab) => sum + tab.streams, own.streams) <= MAX_STREAMS;
  if (mayRun !== isPaused()) return;
  running?.abort();
  running = mayRun ? new AbortController() : null;
  if (mayRun) for (const open of streams) open(running.signal);
}

function publish() {
  own.streams = isLeft ? 0 : streams.size;
  channel.postMessage(own);
  update();
}

function use() {
  // The clock can go back.
  const times = [...others.values()].map(({ usedAt }) => usedAt + 1);
  if (!document.hidden) own.usedAt = Math.max(Date.now(), ...times) + own.id;
  publish();
}

channel.onmessage = ({ data }) => {
  const isNew = !others.has(data.id);
  if (data.streams > 0) others.set(data.id, data);
  else others.delete(data.id);
  if (isNew && data.streams > 0) publish();
  else update();
};
for (const kind of ["focus", "visibilitychange", "pointerdown", "keydown"]) addEventListener(kind, use);
// A page that the user has left can stay in the back-forward cache, with its connections.
addEventListener("pagehide", () => {
  isLeft = true;
  others.clear();
  publish();
});
addEventListener("pageshow", () => {
  isLeft = false;
  use();
});

/** Keeps a stream open while this tab may have streams, until `stop` aborts. */
export function holdStream(open, stop = new AbortController().signal) {
  const start = (pause) => open(AbortSignal.any([pause, stop]));
  streams.add(start);
  stop.addEventListener("abort", () => streams.delete(start) && publish());
  if (running) start(running.signal);
  use();
}
