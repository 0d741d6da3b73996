// Keeps what a page has received from outlasting an erasure or the expiry of its records (see `edition_of` in views.py).
import { useLayoutEffect, useRef } from "./preact.js";
import { state } from "./store.js";

const summaryOf = (name) => state.cluster?.topics.find((one) => one.name === name);

// `shown` has the data of the event `begin`. A topic that was created again has other offsets and editions.
const topicOf = (shown) => (shown?.topic_id && state.cluster?.topic?.id === shown.topic_id ? state.cluster.topic : null);

// Calls `readAgain` once for each erasure that is newer than the shown records.
export function useErasures(shown, readAgain) {
  const handled = useRef();
  const edition = summaryOf(topicOf(shown)?.name)?.edition;
  useLayoutEffect(() => {
    const mark = `${shown?.topic_id} ${edition}`;
    if (!(Number(edition) > Number(shown?.edition)) || handled.current === mark) return;
    handled.current = mark;
    readAgain();
  });
}

// Returns the offset at which a partition starts now, or 0 if that is not known.
export const startOf = (shown, partition) => BigInt(topicOf(shown)?.partitions[partition]?.start_offset ?? 0);

// Changes whenever a topic has lost records.
export function lossesOf(name) {
  const summary = summaryOf(name);
  return `${summary?.edition} ${summary?.expired}`;
}
