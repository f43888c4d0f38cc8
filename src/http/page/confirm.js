// The dialog that precedes every destructive action.

import { $, setText } from "./dom.js";

/** Cancels an open dialog, whose result would otherwise go to a hidden view. */
export function cancelConfirmation() {
  const dialog = $("confirm");
  if (!dialog.open) return;
  dialog.close();
  dialog.oncancel();
}

/** Replaces the contents of the dialog. Without an action, the dialog can only be closed. */
export function updateConfirmation(question) {
  const { title, text, details = [], action = null, dismissal, isHarmful = false } = question;
  setText($("h-confirm"), title);
  setText($("confirm-says"), text);
  $("confirm-details").replaceChildren(...details);
  setText($("confirm-ok"), action ?? "");
  $("confirm-ok").hidden = action === null;
  $("confirm-ok").classList.toggle("harm", isHarmful);
  setText($("confirm-cancel"), dismissal ?? (action ? "Cancel" : "Close"));
}

/** Resolves to whether the user chose the question's action. */
export function confirm(question) {
  const dialog = $("confirm");
  // One click must never confirm two questions.
  if (dialog.open) return Promise.resolve(false);
  updateConfirmation(question);
  dialog.showModal();
  dialog.scrollTop = 0;
  return new Promise((resolve) => {
    dialog.oncancel = () => resolve(false);
    dialog.onsubmit = (event) => {
      // Close first, so that the caller can open the dialog again at once.
      event.preventDefault();
      dialog.close();
      resolve(event.submitter === $("confirm-ok") && !event.submitter.hidden);
    };
  });
}
