// Keeps the keyboard and the pointer on the job that the reader has chosen, while rows come, go and change places.

import { DOUBLE_CLICK_MS } from "./clicks.js";

const ROW = "tbody tr, article";
const REACTION_MS = DOUBLE_CLICK_MS; // a click that follows a change this soon was aimed before it

const placesOf = (root) => [...root.querySelectorAll(ROW)].map((row) => ({ row, box: row.getBoundingClientRect() }));

export class Aim {
  /** When the buttons of each row last moved to where another row had been. */
  #displacedMs = new WeakMap();
  #pointer = { x: 0, y: 0, aimedMs: 0 };

  /** `onMiss` is called in place of a click that was aimed at another row. */
  constructor(root, onMiss) {
    Object.assign(this, { root, onMiss });
    addEventListener("pointermove", (event) => this.#point(event));
    addEventListener("pointerdown", (event) => this.#point(event)); // a finger doesn't hover
    root.addEventListener("click", (event) => this.#check(event), { capture: true });
  }

  /** Calls `draw`, which may move rows. */
  keep(draw) {
    const focused = document.activeElement;
    const focusedRow = focused?.closest(ROW);
    const before = placesOf(this.root);
    draw();
    // An element loses the focus when it is moved, and a button goes when its job's state changes.
    const heir = focused?.isConnected ? focused : focusedRow?.querySelector("a");
    if (heir !== document.activeElement) heir?.focus({ preventScroll: true });
    for (const row of this.root.querySelectorAll(ROW)) {
      const button = row.querySelector("button")?.getBoundingClientRect();
      if (!button) continue;
      const overlaps = ({ box }) => box.top < button.bottom && button.top < box.bottom;
      if (before.some((place) => place.row !== row && overlaps(place))) this.#displacedMs.set(row, performance.now());
    }
  }

  #point({ pageX: x, pageY: y, pointerType }) {
    const isResting = pointerType === "mouse" && x === this.#pointer.x && y === this.#pointer.y;
    if (!isResting) this.#pointer = { x, y, aimedMs: performance.now() };
  }

  #check(event) {
    const row = event.target.closest("button")?.closest(ROW);
    if (!row || !event.detail) return; // a key presses what has the focus
    const aimedMs = Math.min(this.#pointer.aimedMs, performance.now() - REACTION_MS);
    this.#pointer.aimedMs = performance.now();
    if (!this.#displacedMs.has(row) || this.#displacedMs.get(row) < aimedMs) return;
    this.#displacedMs.delete(row);
    event.stopPropagation();
    this.onMiss();
  }
}
