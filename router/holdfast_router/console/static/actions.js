// The dialogs through which every change is confirmed, sent and reported.

import { Problem, admin, ask } from "./api.js";
import { absolute, announce, duration, field, h } from "./dom.js";

const RESULT_SHOWN_MS = 20_000;

/** Show a change in a dialog, and send it when the user confirms. `form` may be a promise, and has these properties:
 *   title, text, fields  the dialog's content, which must name everything that the change affects
 *   action, danger       the label of the button, and whether the change cannot be undone
 *   request  (values, element) => [type, fields] of the admin request. It may read first, and throw `refusal(text)`
 *   done     (values, result) => the message after success, including when the change takes effect
 *   check    the advice for finding out whether the change was made, if its response is lost
 * The dialog stays open with its values until the change has succeeded. If the result has an API key, that is shown. */
export async function change(scope, form) {
  const page = location.hash;
  try {
    form = await form;
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    return showNotice("The form could not be loaded", causeOf(error));
  }
  // The user may have left the page or clicked again while the form was loading.
  if (page !== location.hash || document.querySelector("dialog")) return;
  const messages = h("div", { class: "messages" });
  const confirm = h("button", { class: form.danger ? "primary danger" : "primary" }, form.action);
  const controls = h("fieldset", {}, form.fields, messages, buttons("Cancel", confirm));
  const problem = (title, text) => h("p", { class: "problem", role: "alert" }, h("strong", {}, title), " ", text);
  /** The warning about an attempt whose outcome is unknown. It outlasts the errors of later attempts. */
  let doubt = [];
  let id;
  let previous;

  const setBusy = (isBusy) => {
    controls.disabled = isBusy;
    confirm.textContent = isBusy ? "Sending …" : form.action;
    dialog.toggleAttribute("data-stays", isBusy);
    dialog.setAttribute("aria-busy", isBusy);
  };
  const submit = async (event) => {
    event.preventDefault();
    if (controls.disabled) return;
    const [values, focused] = [Object.fromEntries(new FormData(event.target)), document.activeElement];
    let isSent = false;
    setBusy(true);
    messages.replaceChildren(...doubt);
    try {
      // A browser does not reveal whether a failed request has left it. If this read fails, the change certainly has not.
      await ask("GET", "session");
      const request = await form.request(values, event.target);
      // The id makes a repetition harmless, whether by the user or by the browser, which resends after a reset connection.
      if (!doubt.length || JSON.stringify(request) !== previous) id = newId();
      previous = JSON.stringify(request);
      isSent = true;
      const result = await admin(...request, { "Idempotency-Key": id });
      close(dialog);
      report(form.done(values, result));
      if (result.api_key) showSecret(result.api_key);
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      if (isSent && !error.isDefinite) {
        doubt = [problem("Outcome unknown.", `${causeOf(error)} The change may have been made. ${form.check}`)];
        messages.replaceChildren(...doubt);
      } else {
        messages.append(problem(isSent || error.status === 409 ? "Refused." : "Not sent.", causeOf(error)));
      }
    } finally {
      setBusy(false);
      if (dialog.isConnected) focused.focus();
      // Discard what the page has cached about the state before the change.
      scope.kept.audited = scope.kept.job = undefined;
      scope.reload();
    }
  };
  const dialog = showDialog(form.title, h("form", { onsubmit: submit }, form.text, controls));
}

/** Return the error with which a form's `request` declines to send its change. */
export const refusal = (text) => new Problem(409, text);

const newId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** Return an error as a sentence. The usual text for a missing response promises retries, which dialogs do not make. */
const causeOf = ({ status, message }) =>
  status ? `${message[0].toUpperCase()}${message.slice(1).replace(/\.?$/, ".")}` : "The router did not respond.";

let resultTimer;

/** Show the result of a change for a while, and announce it to screen readers. */
function report(text) {
  const news = document.getElementById("news");
  announce(text);
  news.className = "result";
  clearTimeout(resultTimer);
  resultTimer = setTimeout(() => (news.className = "unseen"), RESULT_SHOWN_MS);
}

// Dialogs. One with the attribute data-stays is closed neither by Escape nor by navigation.

function showDialog(title, ...content) {
  const stays = () => dialog.isConnected && dialog.hasAttribute("data-stays");
  const dialog = h(
    "dialog",
    {
      "aria-labelledby": "dialog-title",
      oncancel: () => !stays(),
      // Browsers do not let a page prevent a second Escape.
      onclose: () => (stays() ? dialog.showModal() : dialog.remove()),
    },
    h("h2", { id: "dialog-title" }, title),
    content,
  );
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** Close a dialog. The browser sends the close event only with its next frame, and a secret must not stay until then. */
function close(dialog) {
  dialog.close();
  dialog.remove();
}

function buttons(label, confirm) {
  // The second click of a double click was meant for the previous dialog.
  const onclick = (event) => void (event.detail < 2 && close(event.target.closest("dialog")));
  return h("p", { class: "buttons" }, h("button", { type: "button", onclick }, label), confirm);
}

export const showNotice = (title, text) => void showDialog(title, h("p", {}, text), buttons("Close"));

/** Show a new API key until the user presses Close. The dialog has no form, so that Enter cannot close it. */
function showSecret(key) {
  const secret = h("input", { readonly: true, value: key, "aria-label": "The new API key", onclick: () => secret.select() });
  const copy = async (event) => {
    secret.select();
    // Browsers provide no clipboard API over plain HTTP. The key is selected so that the user can copy it manually.
    await navigator.clipboard?.writeText(key);
    event.target.textContent = navigator.clipboard ? "Copied" : "Press Ctrl+C";
  };
  showDialog(
    "Save this key now",
    h("p", {}, "The key will not be shown again. The cluster stores only its hash."),
    h("div", { class: "secret" }, secret, h("button", { type: "button", onclick: copy }, "Copy")),
    buttons("Close"),
  ).toggleAttribute("data-stays");
}

window.addEventListener("hashchange", () => {
  document.querySelectorAll("dialog:not([data-stays])").forEach(close);
  document.getElementById("news").className = "unseen";
});
window.addEventListener("beforeunload", (event) => document.querySelector("dialog[data-stays]") && event.preventDefault());

// Parts that several forms use.

export const reason = (who) =>
  field(
    `Reason (${who ? `sent to ${who} and ` : ""}recorded in the audit log)`,
    h("input", { name: "reason", maxlength: 200, required: true, autofocus: true, pattern: ".*\\S.*", title: "The reason must not consist only of spaces." }),
  );

export const withoutWaiting = (who) =>
  h("label", { class: "check" }, h("input", { type: "checkbox", name: "now" }), `Do not wait for ${who}. Two holders may then run at ` +
    "the same time, and only fencing tokens protect your data.");

/** Return the latest time at which a lease with `ms` left ends, as in "in 9 min (by 14:05:10)". */
export const atTheLatest = (ms) => `in ${duration(ms)} (by ${absolute(Date.now() + ms)})`;
