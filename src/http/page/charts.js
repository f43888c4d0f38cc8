// The Overview's charts of the last hour, from the samples that the members keep.

import { drawChart } from "./chart.js";
import { $, formatBytes, formatDuration, formatNumber, setText } from "./dom.js";

const PERIOD_MS = 3_600_000;
/** The newest points are read again, because a member's sample may have been late. */
const OVERLAP_MS = 10_000;
const TIMEOUT_MS = 4000;
const MIB = 1 << 20;

export const formatRate = (rate) => `${formatNumber(rate)}/s`;
const formatLatency = (ms) => (ms < 10 ? `${Number(ms.toPrecision(2))} ms` : formatDuration(ms));

const CHARTS = [
  ["rate-chart", ["rate"], formatRate],
  ["latency-chart", ["p50", "p99"], formatLatency],
  ["memory-chart", ["mebibytes"], (mebibytes) => formatBytes(mebibytes * MIB)],
  ["size-chart", ["size"], (mebibytes) => formatBytes(mebibytes * MIB)],
  ["keys-chart", ["count"], formatNumber],
];

export class Charts {
  constructor(feed) {
    this.feed = feed;
    this.points = [];
  }

  /** A failed request leaves the charts as they are. The verdict above them reports a lost connection. */
  async refresh() {
    const after = this.points.length > 0 ? this.points.at(-1).at - OVERLAP_MS : 0;
    const newer = await fetch(`${this.feed.base}/ui/charts?after=${after}`, {
      signal: AbortSignal.timeout(TIMEOUT_MS),
    })
      .then((response) => response.json())
      .catch(() => []);
    if (newer.length > 0) {
      this.points = [
        ...this.points.filter(({ at }) => at > newer.at(-1).at - PERIOD_MS && at < newer[0].at),
        // The axis has round numbers in the unit of the points.
        ...newer.map((point) => ({
          ...point,
          mebibytes: point.memory && point.memory / MIB,
          size: point.bytes ? point.bytes / MIB : null,
          count: point.keys,
        })),
      ];
    }
    for (const [id, fields, format] of CHARTS) {
      drawChart($(id), this.points, fields, format);
      for (const field of fields) {
        const latest = this.points.at(-1)?.[field] ?? null;
        setText($(field), latest === null ? "–" : format(latest));
      }
    }
  }
}
