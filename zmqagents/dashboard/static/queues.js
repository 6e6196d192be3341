// The concurrency queues and job queues of the cluster, by agent type.

import { count, duration, plural } from "./format.js";
import { merge, since } from "./histogram.js";

const LONG_WAIT_S = 30; // a user who waits that long for a turn has probably left
const OLD_JOB_S = 300; // the age includes the time that the job has been running

export function queuesOf(processes) {
  const queues = new Map();
  const queue = (name) => {
    if (!queues.has(name)) queues.set(name, { name, depth: 0, running: 0, limit: 0, oldestS: 0, waits: new Map(), refused: 0, jobs: 0, oldestJobS: 0, blocked: 0 });
    return queues.get(name);
  };
  for (const process of processes) {
    for (const now of process.stats?.queues ?? []) {
      const before = process.samples[0].queues?.find((earlier) => earlier.to === now.to);
      const sum = queue(now.to);
      sum.depth += now.depth;
      sum.running += now.running;
      sum.limit += now.limit || Infinity;
      sum.oldestS = Math.max(sum.oldestS, now.oldest_s);
      sum.refused += now.refused - (before?.refused ?? 0);
      merge(sum.waits, since(before, now));
    }
    for (const backlog of (process.state !== "draining" && process.stats?.backlogs) || []) { // a draining host no longer measures them
      if (!backlog.depth && !backlog.blocked) continue;
      const sum = queue(backlog.to); // every host reports the same stored queue
      sum.jobs = Math.max(sum.jobs, backlog.depth);
      sum.blocked = Math.max(sum.blocked, backlog.blocked ?? 0);
      sum.oldestJobS = Math.max(sum.oldestJobS, backlog.oldest_s);
    }
  }
  return [...queues.values()].sort((a, b) => a.name.localeCompare(b.name));
}

// The findings about queues; see Cluster.diagnose.
export function alertsOf({ name, depth, oldestS, refused, jobs, oldestJobS, blocked }) {
  const alerts = [];
  const warn = (kind, weight, title, text) => alerts.push({ level: "warn", kind, weight, title, text, agent: name });
  if (refused) warn("refused", refused, `The queue of ${name} has overflowed:`, `${count(refused)} refused recently. Raise max_queued, or add capacity.`);
  if (oldestS > LONG_WAIT_S) warn("queue", oldestS, `${name} is at its concurrency limit:`, `${count(depth)} queued, the oldest for ${duration(oldestS)}.`);
  if (oldestJobS > OLD_JOB_S) warn("jobs", oldestJobS, `${name} has a job backlog:`, `${count(jobs)} due or running, the oldest for ${duration(oldestJobS)}.`);
  if (blocked) warn("blocked", blocked, `${name} has ${plural(blocked, "blocked message")}:`, "no live host handles the class, can load the agent's state, or has code that matches a job's steps.");
  return alerts;
}
