// What people ask for that changes something: a dialog first, then how it ended.

import { Problem } from "./api.js";
import { announce, field, h } from "./dom.js";

/** A form in a dialog. Resolves to what was typed, by name, or to null. `danger`: what it does cannot be undone. */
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
  field(`Reason, ${who ? `told to ${who} and ` : ""}kept in the audit log`, h("input", { name: "reason", maxlength: 200, required: true }));

/** Carry out `work`, then show the page anew. Resolves to its result, or to null when it failed. */
export async function act(scope, done, work) {
  try {
    const result = await work();
    announce(done);
    return result;
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    await askFor({ title: "This was not done", text: h("p", {}, error.message) });
    return null;
  } finally {
    scope.reload();
  }
}
