// Opens a saved incident, by the button or as a file dropped on the page. The file is read in the browser and
// not uploaded.

import { $, formatCount, formatMoment, setText } from "./dom.js";
import { MAX_FILE_BYTES, Replay } from "./replay.js";

export class Incident {
  /** `show` gets the replay to display, or null for the live cluster. */
  constructor(show) {
    this.show = show;
    const input = $("open");
    input.addEventListener("change", () => {
      this.open(input.files[0]);
      // The same file can be chosen again.
      input.value = "";
    });
    $("replay-end").addEventListener("click", () => this.close());
    addEventListener("dragover", (event) => {
      if (event.dataTransfer.types.includes("Files")) event.preventDefault();
    });
    addEventListener("drop", (event) => {
      if (event.dataTransfer.files.length === 0) return;
      event.preventDefault();
      this.open(event.dataTransfer.files[0]);
    });
  }

  async open(file) {
    if (!file) return;
    try {
      if (file.size > MAX_FILE_BYTES)
        throw new Error(`it is larger than ${MAX_FILE_BYTES / 2 ** 20} MB, the limit for a saved incident`);
      const replay = new Replay(file.name, await file.text());
      const saved = replay.savedAt ? `, saved at ${formatMoment(replay.savedAt)}` : "";
      this.showStatus(`Replaying ${file.name}${saved}: ${describe(replay)}`, false);
      this.show(replay);
    } catch (error) {
      this.show(null);
      this.showStatus(`Cannot open ${file.name}: ${error.message}.`, true);
    }
  }

  /** Back to the live cluster. */
  close() {
    $("replay").hidden = true;
    this.show(null);
    $("open").focus();
  }

  showStatus(text, isError) {
    $("replay").hidden = false;
    $("replay").classList.toggle("bad", isError);
    setText($("replay-says"), text);
    setText($("replay-end"), isError ? "Close" : "Back to live");
  }
}

function describe({ records, allMembers }) {
  const names = allMembers.map((one) => one.name || one.id).join(", ");
  return `${formatCount(records.length, "event")} of ${names}, from ${formatMoment(records[0].at)} onward.`;
}
