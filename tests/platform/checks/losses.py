"""A loss that no design can prevent is reported, and no other."""

from ..findings import Finding

LEFT_BEHIND = ("! node stopped with jobs", "! node stopped without a successor")
SHARD_LOST = "! shard lost"
REPORTS = (*LEFT_BEHIND, SHARD_LOST)


def loss_reports(history, expectations):
    """Nodes that stop report the jobs they leave behind. After a fault, the survivors report the missing shard."""
    shown = any(getattr(state, "losses", ()) for state in history["state"])
    counted = any(getattr(state, "lost_shards", 0) for state in history["state"])
    at = history.time_of("act", 0.0)
    if not expectations.loss:
        if shown or counted:
            yield Finding("alarm", "the status or the counter shows a lost shard", at)
        return
    prefix = SHARD_LOST if history["fault"] else LEFT_BEHIND
    reports = {"the log": any(event.message.startswith(prefix) for event in history["log"])}
    if history["fault"]:
        reports |= {"the status": shown, "the counter": counted}
    for where, is_reported in reports.items():
        if not is_reported:
            yield Finding("unreported", f"{where} does not show the loss", at)
