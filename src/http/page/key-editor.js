// The selected key: its value and metadata, and the writes to it.
//
// Every write is a transaction, guarded by the mod revision that the user saw, or by 0 for a new key. So it
// never overwrites a value that the user has not seen.

import { confirm } from "./confirm.js";
import { $, el, formatBytes, setText } from "./dom.js";
import { errorText } from "./gateway.js";
import { formatJson, jsonError } from "./json-format.js";
import { fromText, hexDump, keyName, toArray, toText } from "./key-bytes.js";
import { renderDiff } from "./key-diff.js";
import { KeyHistory } from "./key-history.js";
import { leaseFact } from "./key-lease.js";
import { confirmRestore } from "./key-restore.js";
import { decompress, isCompressed } from "./kubernetes-compression.js";
import { titleInsteadOf } from "./kubernetes.js";

const MAX_EDITABLE_BYTES = 128 << 10;
/** How much is shown of a value that cannot be edited. */
const PREVIEW_LENGTH = 4096;

/** The text for the value field and, if saving that text would damage the value, the reason. */
function display(key, stored) {
  const title = titleInsteadOf(stored, key);
  if (title) return { text: title, readOnly: "use kubectl to read or edit it" };
  const value = decompress(stored ?? "");
  const text = toText(value);
  const partial = value.length > PREVIEW_LENGTH ? "; only the start is shown" : "";
  if (text === null) return { text: hexDump(value.slice(0, PREVIEW_LENGTH)), readOnly: `binary${partial}` };
  if (value.length > MAX_EDITABLE_BYTES)
    return { text: text.slice(0, PREVIEW_LENGTH), readOnly: `too large to edit${partial}` };
  if (isCompressed(stored)) return { text, readOnly: "compressed; use kubectl to edit it" };
  return { text, readOnly: text.includes("\r") ? "an edit would lose its carriage returns" : null };
}

function facts(gateway, { kv, value }, readOnly) {
  if (!kv) return ["This key does not exist."];
  return [
    formatBytes(value.length),
    `version ${kv.version}`,
    `created at revision ${kv.create_revision}`,
    `modified at revision ${kv.mod_revision}`,
    kv.lease ? leaseFact(gateway, kv.lease) : "no lease",
    readOnly && `read-only: ${readOnly}`,
  ].filter(Boolean);
}

/** Resolves to whether `value` may replace the value that the user has seen. */
async function mayBreakJson(seen, value) {
  const old = toText(seen.value ?? "");
  // A number may well be followed by other text, as a version is.
  const wasJson = old !== null && !jsonError(old) && typeof JSON.parse(old) !== "number";
  const error = wasJson && jsonError(toText(value));
  if (!error) return true;
  return confirm({
    title: "Replace valid JSON with invalid JSON?",
    text: `${keyName(seen.key)} is JSON now, but your value is not: ${error}`,
    details: renderDiff(seen.value, value, seen.key),
    action: "Put anyway",
    isHarmful: true,
  });
}

function say(text, isError = false) {
  setText($("edit-says"), text);
  $("edit-says").classList.toggle("wrong", isError);
}

function setReadOnly(isReadOnly) {
  $("value").readOnly = isReadOnly;
  $("put").disabled = isReadOnly;
  $("format").hidden = isReadOnly;
  $("replace").hidden = !isReadOnly;
}

export class KeyEditor {
  /** `handlers` has onOpen(key), onWrite() and scope(). */
  constructor(gateway, handlers) {
    this.gateway = gateway;
    this.handlers = handlers;
    this.history = new KeyHistory(
      gateway,
      (version) => this.attempt(() => this.restore(version)),
      handlers.scope,
    );
    /** The key in the form, as it was read. Null while the form has a name that the user typed. */
    this.current = null;
    this.hasDraft = false;
    $("edit").addEventListener("submit", (event) => {
      event.preventDefault();
      this.attempt(() => this.put());
    });
    $("delete").addEventListener("click", () => this.attempt(() => this.remove()));
    $("format").addEventListener("click", () => this.format());
    addEventListener("beforeunload", (event) => this.hasDraft && event.preventDefault());
    $("download").addEventListener("click", () => this.download());
    $("replace").addEventListener("click", () => {
      setReadOnly(false);
      this.hasDraft = true;
      $("value").value = "";
      $("value").focus();
    });
    $("value").addEventListener("input", () => (this.hasDraft = true));
    $("key").addEventListener("input", () => this.close());
  }

  /** Whether the form has an unsaved value. */
  get hasDraft() {
    return !$("draft").hidden;
  }

  set hasDraft(hasDraft) {
    $("draft").hidden = !hasDraft;
  }

  /** Resolves to whether the form may be replaced. */
  async mayDiscard() {
    const text = `Your changes to ${$("key").value || "the new key"} have not been saved.`;
    return (
      !this.hasDraft || confirm({ title: "Discard the draft?", text, action: "Discard", isHarmful: true })
    );
  }

  clear() {
    $("edit").reset();
    this.hasDraft = false;
    this.close();
  }

  format() {
    try {
      const formatted = formatJson($("value").value);
      this.hasDraft ||= formatted !== $("value").value;
      $("value").value = formatted;
      say("");
    } catch (error) {
      say(`The value is not JSON: ${error.message}`, true);
    }
  }

  /** Detaches the form from the key. An editable value stays, so that it can be put under another name. */
  close() {
    this.turn = null;
    this.current = null;
    if ($("value").readOnly) $("value").value = "";
    setReadOnly(false);
    $("key-facts").replaceChildren();
    $("download").hidden = $("delete").hidden = true;
    say("");
    this.history.hide();
    this.handlers.onOpen(null);
  }

  /** Reads a key, and shows it with its history. */
  async open(key) {
    const turn = (this.turn = Symbol());
    this.isOpening = true;
    say("");
    try {
      const typed = $("value").value;
      const current = await this.read(key);
      if (turn !== this.turn) return;
      // The user may have continued to type during the read.
      if (typed !== $("value").value && !(await this.mayDiscard()))
        return this.handlers.onOpen(this.current?.key ?? null);
      this.fill(current);
      await this.history.show(current, {});
    } catch (error) {
      if (turn === this.turn) say(errorText(error), true);
    } finally {
      if (turn === this.turn) this.isOpening = false;
    }
  }

  /** Reads the open key again. A draft stays, along with the revision that guards it. */
  async refresh() {
    const { turn, current: old } = this;
    if (!old || this.isOpening) return;
    const current = await this.read(old.key);
    if (turn !== this.turn) return;
    if (!this.hasDraft && current.kv?.mod_revision !== old.kv?.mod_revision) this.fill(current);
    await this.history.show(current);
  }

  async read(key) {
    const response = await this.gateway.call("/v3/kv/range", { key: btoa(key) });
    const kv = response.kvs?.[0];
    return { key, kv, value: kv ? atob(kv.value ?? "") : null, readAt: response.header.revision };
  }

  fill(current) {
    this.current = current;
    this.hasDraft = false;
    const { text, readOnly } = display(current.key, current.value);
    $("key").value = keyName(current.key);
    $("value").value = text;
    setReadOnly(readOnly !== null);
    $("key-facts").replaceChildren(...facts(this.gateway, current, readOnly).map((fact) => el("span", {}, fact)));
    $("download").hidden = $("delete").hidden = !current.kv;
    this.handlers.onOpen(current.key);
  }

  /** Runs one action at a time, and reports its failure. */
  async attempt(action) {
    if (this.isBusy) return;
    this.isBusy = true;
    try {
      await action();
    } catch (error) {
      say(errorText(error), true);
    } finally {
      this.isBusy = false;
    }
  }

  async put() {
    const value = fromText($("value").value);
    // The name that is displayed for a binary key is not its bytes.
    let seen = this.current ?? { key: fromText($("key").value) };
    if (!(await mayBreakJson(seen, value))) return;
    for (;;) {
      // Without ignore_lease, an edit would detach the key from its lease.
      const put = { key: btoa(seen.key), value: btoa(value), ignore_lease: Boolean(seen.kv?.lease) };
      if (await this.write(seen, { request_put: put }, "put")) return;
      const cause = seen.kv ? "Another client has changed this key" : "This key already exists";
      seen = await this.read(seen.key);
      const question = {
        title: `Overwrite ${keyName(seen.key)}?`,
        text: `${cause}, so nothing was written. Your value would make this change:`,
        details: renderDiff(seen.value, value, seen.key),
        action: "Overwrite",
        isHarmful: true,
      };
      if (!(await confirm(question))) return;
      // The value under a typed name is seen only now.
      if (!this.current && !(await mayBreakJson(seen, value))) return;
    }
  }

  async remove() {
    const seen = this.current;
    const draft = this.hasDraft ? " Your draft will be discarded." : "";
    const question = {
      title: `Delete ${keyName(seen.key)}?`,
      text: `Its value stays in the history until the next compaction.${draft}`,
      details: renderDiff(seen.value, null, seen.key),
      action: "Delete",
      isHarmful: true,
    };
    if (await confirm(question))
      await this.write(seen, { request_delete_range: { key: btoa(seen.key) } }, "deleted");
  }

  async restore(version) {
    // The guard is the state that the dialog shows, even if a watch updates the page behind the dialog.
    const seen = this.history.current;
    if (!(await this.mayDiscard()) || !(await confirmRestore(seen, version))) return;
    const put = { key: btoa(seen.key), value: btoa(version.value) };
    await this.write(seen, { request_put: put }, `restored revision ${version.revision}`);
    // The pressed button may be gone.
    if (!document.activeElement?.closest("#view-keys")) $("h-history").focus();
  }

  /** Performs `operation`, unless the key has changed since it was read. Resolves to whether it did. */
  async write({ key, kv }, operation, done) {
    const compare = [
      { key: btoa(key), target: "MOD", result: "EQUAL", mod_revision: kv?.mod_revision ?? "0" },
    ];
    const { turn } = this;
    const typed = $("value").value;
    const { succeeded, header } = await this.gateway.call("/v3/kv/txn", { compare, success: [operation] });
    // The user may have selected another key, or continued to type, during the write.
    if (succeeded && turn === this.turn && typed === $("value").value) await this.open(key);
    if (succeeded) say(`${done} at revision ${header.revision}`);
    else say(`Nothing was written, because another client has changed ${keyName(key)}.`, true);
    this.handlers.onWrite();
    return Boolean(succeeded);
  }

  download() {
    const url = URL.createObjectURL(
      new Blob([toArray(this.current.value)], { type: "application/octet-stream" }),
    );
    el("a", { href: url, download: `revision-${this.current.kv.mod_revision}.bin` }).click();
    URL.revokeObjectURL(url);
  }
}
