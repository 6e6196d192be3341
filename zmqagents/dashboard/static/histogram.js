// Durations as a Map from microseconds, rounded down, to counts. See runtime/telemetry/histogram.py.

// The upper bounds of the coarse buckets, in seconds.
const BOUNDS_S = [
  1e-4, 2e-4, 5e-4, 1e-3, 2e-3, 5e-3, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 50, 100, 200, 500,
];

// Event loop lag has only buckets, which count at their lower bounds.
function histogramOf(row) {
  if (row?.histogram_us) return new Map(Object.entries(row.histogram_us).map(([us, count]) => [Number(us), count]));
  return new Map((row?.buckets ?? []).map((count, place) => [place ? Math.round(1e6 * BOUNDS_S[place - 1]) : 1, count]));
}

// What a row has counted since an earlier sample of it.
export function since(before, now) {
  const old = histogramOf(before);
  return new Map([...histogramOf(now)].map(([us, count]) => [us, count - (old.get(us) ?? 0)]).filter(([, count]) => count > 0));
}

export function merge(into, histogram) {
  for (const [us, count] of histogram) into.set(us, (into.get(us) ?? 0) + count);
}

// A percentile by nearest rank, in seconds, so never above the slowest duration. null if the histogram is empty.
export function percentile(histogram, percent) {
  const total = [...histogram.values()].reduce((sum, count) => sum + count, 0);
  let seen = 0;
  for (const [us, count] of [...histogram].sort((a, b) => a[0] - b[0])) {
    seen += count;
    if (100 * seen >= percent * total) return us / 1e6;
  }
  return null;
}

// The counts in coarse buckets, from below 1 ms to above 50 s.
export function distribution(histogram) {
  const bounds = [...BOUNDS_S.filter((bound) => bound >= 1e-3 && bound <= 50), Infinity];
  const cells = bounds.map(() => 0);
  for (const [us, count] of histogram) cells[bounds.findIndex((bound) => us / 1e6 < bound)] += count;
  return cells;
}
