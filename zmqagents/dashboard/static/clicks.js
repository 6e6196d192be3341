// One click is one decision. The dashboard and the chat page both import this module for its listeners.
//
// The first click of a double click may open a dialog or move another button under the pointer, and the second would
// press that unread. A key that is held down does the same.

/** The default of Windows and macOS. */
export const DOUBLE_CLICK_MS = 500;

function ignore(event) {
  event.preventDefault();
  event.stopPropagation();
}

addEventListener("click", (event) => {
  // A button marks itself with `data-repeats` if people press it in quick succession, as for the next page.
  if (event.detail > 1 && event.target.closest("button:not([data-repeats]), dialog [type=checkbox]")) ignore(event);
}, { capture: true });

// A touch screen may report a double tap as two first clicks. After a click on a button within an element with the
// attribute `data-once`, another on the same spot is ignored, unless something was typed in between.
const DOUBLE_TAP_PX = 32;
let firstTap = null;

addEventListener("click", (event) => {
  if (!event.detail || !event.target.closest("button")) return; // a key's click has no spot
  const isSoon = firstTap && event.timeStamp - firstTap.timeStamp < DOUBLE_CLICK_MS;
  if (isSoon && Math.hypot(event.x - firstTap.x, event.y - firstTap.y) < DOUBLE_TAP_PX) ignore(event);
  else firstTap = event.target.closest("[data-once]") ? event : null;
}, { capture: true });

addEventListener("input", () => (firstTap = null), { capture: true });

addEventListener("keydown", (event) => {
  if (event.repeat && event.key === "Enter" && event.target.matches("button, input")) ignore(event);
}, { capture: true });
