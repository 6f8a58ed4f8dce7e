// Confirmation dialogs and result messages for actions that change state.

import { Problem } from "./api.js";
import { announce, field, h } from "./dom.js";

/** Show a form in a dialog. Resolve to the entered values by field name, or to null if the user cancels. `danger` marks an
 * action that cannot be undone. If `send` is given, resolve to its result for the values instead. If it fails, the dialog
 * shows the error and keeps the values. */
export function askFor({ title, text, fields = [], action, danger = false, send = (values) => values }) {
  return new Promise((resolve) => {
    let given = null;
    let sending = null;
    // The browser sends the close event only with its next frame, and a secret must not stay in the page until then.
    const close = () => {
      dialog.close();
      dialog.remove();
    };
    const submit = async (event) => {
      event.preventDefault();
      if (sending) return;
      dialog.querySelector("[role=alert]")?.remove();
      try {
        sending = Promise.resolve(send(Object.fromEntries(new FormData(event.target))));
        given = await sending;
        close();
      } catch (error) {
        if (!(error instanceof Problem)) throw error;
        dialog.querySelector(".buttons").before(h("p", { class: "problem", role: "alert" }, error.message));
      }
      sending = null;
    };
    const dialog = h(
      "dialog",
      {
        "aria-labelledby": "dialog-title",
        onclose: () => {
          dialog.remove();
          // The result of a request that is under way may contain a secret that cannot be read again.
          resolve(sending?.catch(() => null) ?? given);
        },
      },
      h(
        "form",
        { onsubmit: submit },
        h("h2", { id: "dialog-title" }, title),
        text,
        fields,
        h(
          "p",
          { class: "buttons" },
          h("button", { type: "button", onclick: close }, action ? "Cancel" : "Close"),
          action && h("button", { class: danger ? "primary danger" : "primary" }, action),
        ),
      ),
    );
    document.body.append(dialog);
    dialog.showModal();
  });
}

export const reason = (who) =>
  field(`Reason (${who ? `sent to ${who} and ` : ""}recorded in the audit log)`, h("input", { name: "reason", maxlength: 200, required: true }));

/** Run `work`, then reload the page's data. Resolve to the result of `work`, or to null if it failed. */
export async function act(scope, done, work) {
  try {
    const result = await work();
    announce(done);
    return result;
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    await askFor({ title: "The action failed", text: h("p", {}, error.message) });
    return null;
  } finally {
    scope.reload();
  }
}

/** Show a new API key in a dialog. */
export async function showSecret(key) {
  const secret = h("input", { readonly: true, value: key, "aria-label": "The new API key", onclick: () => secret.select() });
  const copy = async (event) => {
    secret.select();
    // Browsers provide no clipboard API over plain HTTP. The key is selected so that the user can copy it manually.
    await navigator.clipboard?.writeText(key);
    event.target.textContent = navigator.clipboard ? "Copied" : "Press Ctrl+C";
  };
  await askFor({
    title: "Save this key now",
    text: h("p", {}, "The key will not be shown again. The cluster stores only its hash."),
    fields: [h("div", { class: "secret" }, secret, h("button", { type: "button", onclick: copy }, "Copy"))],
  });
}
