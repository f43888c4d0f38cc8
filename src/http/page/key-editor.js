// The selected key: its value and metadata, and the writes to it.
//
// A write to a key that is on screen is a transaction, guarded by the mod revision that the user saw, or by 0
// if the key did not exist. So it never overwrites a value that another client wrote in the meantime.

import { $, el, formatBytes, setText } from "./dom.js";
import { fromText, hexDump, keyName, toArray, toText } from "./key-bytes.js";
import { errorText } from "./key-changes.js";
import { KeyHistory } from "./key-history.js";
import { confirmRestore } from "./key-restore.js";

const MAX_EDITABLE_BYTES = 128 << 10;
/** How much is shown of a value that cannot be edited. */
const PREVIEW_LENGTH = 4096;

/** The text for the value field and, if saving that text would damage the value, the reason. */
function display(value) {
  const text = toText(value);
  const partial = value.length > PREVIEW_LENGTH ? "; only the start is shown" : "";
  if (text === null) return { text: hexDump(value.slice(0, PREVIEW_LENGTH)), readOnly: `binary${partial}` };
  if (value.length > MAX_EDITABLE_BYTES) return { text: text.slice(0, PREVIEW_LENGTH), readOnly: `too large to edit${partial}` };
  return { text, readOnly: text.includes("\r") ? "an edit would lose its carriage returns" : null };
}

function facts({ kv, value }, readOnly) {
  if (!kv) return ["This key does not exist."];
  return [
    formatBytes(value.length), `version ${kv.version}`, `created at revision ${kv.create_revision}`, `modified at revision ${kv.mod_revision}`,
    kv.lease ? `lease ${BigInt(kv.lease).toString(16)}` : "no lease", readOnly && `read-only: ${readOnly}`,
  ].filter(Boolean);
}

function say(text, isError = false) {
  setText($("edit-says"), text);
  $("edit-says").classList.toggle("wrong", isError);
}

function setReadOnly(isReadOnly) {
  $("value").readOnly = isReadOnly;
  $("put").disabled = isReadOnly;
  $("replace").hidden = !isReadOnly;
}

export class KeyEditor {
  /** `handlers` has onOpen(key) and onWrite(). */
  constructor(gateway, handlers) {
    this.gateway = gateway;
    this.handlers = handlers;
    this.history = new KeyHistory(gateway, (version) => this.restore(version));
    /** The key in the form, as it was read. Null while the form has a name that the user typed. */
    this.current = null;
    /** Whether the form has an unsaved value. */
    this.hasDraft = false;
    $("edit").addEventListener("submit", (event) => {
      event.preventDefault();
      this.put();
    });
    $("delete").addEventListener("click", () => this.remove());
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

  /** Detaches the form from the key. An editable value stays, so that it can be put under another name. */
  close() {
    this.turn = null;
    this.current = null;
    if ($("value").readOnly) $("value").value = "";
    setReadOnly(false);
    $("key-facts").replaceChildren();
    $("download").hidden = true;
    say("");
    this.history.hide();
    this.handlers.onOpen(null);
  }

  /** Reads a key, and shows it with its history. `chosen` selects the versions to compare. */
  async open(key, chosen = {}) {
    const turn = (this.turn = Symbol());
    this.isOpening = true;
    say("");
    try {
      const current = await this.read(key);
      if (turn !== this.turn) return;
      this.fill(current);
      await this.history.show(current, chosen);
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
    const { text, readOnly } = display(current.value ?? "");
    $("key").value = keyName(current.key);
    $("value").value = text;
    setReadOnly(readOnly !== null);
    $("key-facts").replaceChildren(...facts(current, readOnly).map((fact) => el("span", {}, fact)));
    $("download").hidden = !current.kv;
    this.handlers.onOpen(current.key);
  }

  /** The key in the form. The name that is displayed for a binary key is not its bytes. */
  formKey() {
    return this.current?.key ?? fromText($("key").value);
  }

  put() {
    const key = this.formKey();
    // Without ignore_lease, an edit would detach the key from its lease.
    const put = { key: btoa(key), value: btoa(fromText($("value").value)), ignore_lease: Boolean(this.current?.kv?.lease) };
    return this.write(key, this.current, { request_put: put }, "put");
  }

  remove() {
    const key = this.formKey();
    if (key !== "") this.write(key, this.current, { request_delete_range: { key: btoa(key) } }, "deleted");
  }

  async restore(version) {
    // The guard is the state that the dialog shows, even if a watch updates the page behind the dialog.
    const seen = this.history.current;
    if (!(await confirmRestore(seen, version))) return;
    const put = { key: btoa(seen.key), value: btoa(version.value) };
    await this.write(seen.key, seen, { request_put: put }, `restored revision ${version.revision}`);
    // The pressed button may be gone.
    if (!document.activeElement?.closest("#browser")) $("h-history").focus();
  }

  /** Performs `operation`, unless the key has changed since it was read as `seen`. */
  async write(key, seen, operation, done) {
    const compare = seen ? [{ key: btoa(key), target: "MOD", result: "EQUAL", mod_revision: seen.kv?.mod_revision ?? "0" }] : [];
    const { turn } = this;
    try {
      const response = await this.gateway.call("/v3/kv/txn", { compare, success: [operation] });
      const draft = !response.succeeded && this.hasDraft ? $("value").value : null;
      // The user may have selected another key during the write.
      if (turn === this.turn) {
        await this.open(key);
        if (draft !== null && this.current?.key === key) {
          setReadOnly(false);
          $("value").value = draft;
          this.hasDraft = true;
        }
      }
      if (response.succeeded) say(`${done} at revision ${response.header.revision}`);
      else say(`Nothing was written, because another client changed ${keyName(key)}. Review its history, then try again.`, true);
      this.handlers.onWrite();
    } catch (error) {
      say(errorText(error), true);
    }
  }

  download() {
    const url = URL.createObjectURL(new Blob([toArray(this.current.value)], { type: "application/octet-stream" }));
    el("a", { href: url, download: `revision-${this.current.kv.mod_revision}.bin` }).click();
    URL.revokeObjectURL(url);
  }
}
