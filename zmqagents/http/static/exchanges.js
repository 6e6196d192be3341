// What has become of tool calls and requests. That shows only in an exchange: a message, and the turns that answer it.

export const partsOf = turn => turn.response?.messages ?? turn.transcript.parts;

/** The index of the message that the turn at this index has or answers. */
export const startOfExchange = (turns, index) => Math.max(turns.findLastIndex((turn, at) => at <= index && !turn.input.answers), 0);

/** Takes an approval's answer as the history has it, or as it was sent. */
export const approves = answer => (answer?.approved ?? answer) === true;

const isUnfinishedCall = part => part.kind === "tool" && !part.has_result;

/** Whether this turn has ended in a tool, which may have acted. With `keep_failed=False`, only the events tell. */
export function isInDoubt(turn) {
  if (turn.response) return turn.response.in_doubt;
  return Boolean(turn.in_doubt) || (Boolean(turn.transcript.error) && !turn.input.answers && partsOf(turn).some(isUnfinishedCall));
}

/** Whether this turn was stopped during a call, which may have begun in the turn that it answers. */
export function hasCutOffTool({ input, response }, index, turns) {
  const hasOnlyAsked = response?.dismissed || (input.answers && !Object.keys(input.answers).length);
  if (!response?.stopped || hasOnlyAsked) return false;
  const parts = turns.slice(startOfExchange(turns, index), index + 1).flatMap(partsOf);
  return parts.filter(isUnfinishedCall).some(call => !parts.some(other => other.id === call.id && other.has_result));
}

/** The status of a call in this turn, which is one of `turns`. */
export function statusOfCall(call, turn, turns, isActive) {
  const index = turns.indexOf(turn);
  if (call.has_result) return refusalOf(call, turn, turns.slice(startOfExchange(turns, index), index)) ?? (call.is_error ? "failed" : "done");
  if (isActive) return "running";
  if (turn.response?.dismissed) return "dismissed";
  if (!turn.response?.requests.length) return "cut off";
  const requests = approvalsOf(call, [turn]);
  const hasBegunIn = later =>
    isInDoubt(later) &&
    requests.some(asked => approves(later.input.answers?.[asked.id])) &&
    !partsOf(later).some(part => part.id === call.id);
  return turns.slice(index + 1).some(hasBegunIn) ? "may have acted" : "asked";
}

function approvalsOf(call, turns) {
  return turns.flatMap(turn => turn.response?.requests ?? []).filter(asked => asked.kind === "approval" && asked.tool_call_id === call.id);
}

/** A call that gets a no has a result too. Some providers repeat ids, so that is only the first with its id. */
function refusalOf(call, turn, earlier) {
  const { answers, decisions = {} } = turn.input;
  const asked = approvalsOf(call, earlier).at(-1); // if approvers decide singly, the last turn lists only some
  if (!answers || !asked || partsOf(turn).find(part => part.id === call.id && part.has_result) !== call) return null;
  if (asked.id in answers) return approves(answers[asked.id]) ? null : "declined";
  return asked.id in decisions ? "not run again" : null;
}
