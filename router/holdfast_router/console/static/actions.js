// Confirmation dialogs and result messages for actions that change state.

import { Problem } from "./api.js";
import { announce, field, h } from "./dom.js";

/** Show a form in a dialog. Resolve to the entered values by field name, or to null if the user cancels. `danger` marks an
 * action that cannot be undone. */
export function askFor({ title, text, fields = [], action, danger = false }) {
  return new Promise((resolve) => {
    let given = null;
    const submit = (event) => {
      event.preventDefault();
      given = Object.fromEntries(new FormData(event.target));
      dialog.close();
    };
    const dialog = h(
      "dialog",
      {
        "aria-labelledby": "dialog-title",
        onclose: () => {
          dialog.remove();
          resolve(given);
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
          h("button", { type: "button", onclick: () => dialog.close() }, action ? "Cancel" : "Close"),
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
