// Draws the page after each sample of the cluster.

import { render } from "./vendor/lit-html.js";
import "./clicks.js";
import { Aim } from "./aim.js";
import { Cluster } from "./model.js";
import { Page } from "./page.js";
import { SampleStream } from "./resource.js";

const TICK_MS = 1_000;

const token = new URLSearchParams(location.search).get("token") ?? "";
const cluster = new Cluster();
const server = {
  get: (path, signal) => fetch(`${path}&token=${encodeURIComponent(token)}`, { signal }),
  post: (path, body) => fetch(path, { method: "POST", headers: { "content-type": "application/json", "x-dashboard-token": token }, body: JSON.stringify(body) }),
};
const root = document.body.appendChild(document.createElement("div")); // dialogs stand beside it
const stream = new SampleStream(`looks?token=${encodeURIComponent(token)}`, show, draw);
const page = new Page(cluster, draw, server, stream);
const aim = new Aim(root, () => page.actions.notify("The list has moved, so that click was ignored. Pause holds it still."));

function draw() {
  aim.keep(() => render(page.body(), root));
  page.drawCharts();
}

const members = () => [...cluster.processes.keys()].join();

let waiting = false;
function show(sample) {
  const before = members();
  cluster.update(sample);
  if (waiting || page.isPaused) return;
  waiting = true; // several samples arrive at once after connecting; a page in the background draws nothing
  const hasOtherMembers = members() !== before;
  requestAnimationFrame(() => {
    waiting = false;
    if (hasOtherMembers) page.refresh(); // the store is read through them
    draw();
  });
}

// Nothing else draws a page that has stopped receiving.
setInterval(() => {
  if (!document.hidden && !page.isPaused && page.status !== "live") draw();
}, TICK_MS);

document.addEventListener("visibilitychange", () => {
  if (!document.hidden && !page.isPaused) page.refresh();
});
draw();
