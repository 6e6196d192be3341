// Reads the stream of samples of the cluster, and draws the page after each.

import { render } from "./vendor/lit-html.js";
import "./clicks.js";
import { Cluster } from "./model.js";
import { Page } from "./page.js";

const token = new URLSearchParams(location.search).get("token") ?? "";
const cluster = new Cluster();
const server = {
  get: (path) => fetch(`${path}&token=${encodeURIComponent(token)}`),
  post: (path, body) => fetch(path, { method: "POST", headers: { "content-type": "application/json", "x-dashboard-token": token }, body: JSON.stringify(body) }),
};
const root = document.body.appendChild(document.createElement("div")); // dialogs stand beside it
const page = new Page(cluster, () => draw(), server);

function draw() {
  render(page.body(), root);
  page.drawCharts();
}

let waiting = false;
function show({ data }) {
  cluster.update(JSON.parse(data));
  page.isLive = true;
  if (waiting || page.isPaused) return;
  waiting = true; // several samples arrive at once after connecting; a page in the background draws nothing
  requestAnimationFrame(() => {
    waiting = false;
    draw();
  });
}

let samples;
function follow() {
  samples = new EventSource(`looks?token=${encodeURIComponent(token)}`);
  samples.onmessage = show;
  samples.onerror = () => {
    page.isLive = false;
    page.isExpired = samples.readyState === EventSource.CLOSED; // a dashboard that has restarted refuses the old token
    draw();
  };
}

// A page that has been hidden for a while costs the cluster nothing.
const HIDDEN_MS = 300_000;
let timer;
function pauseWhileHidden() {
  clearTimeout(timer);
  if (document.hidden) timer = setTimeout(() => samples.close(), HIDDEN_MS);
  else if (samples.readyState === EventSource.CLOSED && !page.isExpired) follow();
}

document.addEventListener("visibilitychange", pauseWhileHidden);
follow();
pauseWhileHidden(); // it may have been opened in the background
draw();
