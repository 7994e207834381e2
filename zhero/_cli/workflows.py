"""`zhero workflow`: print the steps of a workflow as a tree.

A step can depend on several others. It is printed below the last of them, and names the rest.
"""

import argparse
from collections.abc import Iterator, Sequence

from zhero._api.client.client import Client
from zhero._api.queries.workflows import WorkflowStep, WorkflowView
from zhero._system.diagnostics.durations import format_duration

from .job_text import format_reason
from .output import Untruncated, format_table, print_notice, show_fields, show_json, warn_unresponsive

INDENTED_LEVELS = 12
"""The depth from which steps are no longer indented further, so that a long chain fits on the screen."""
NAMED_NEEDS_COUNT = 5
"""The number of dependencies that the line of a step names."""


async def workflow(client: Client, args: argparse.Namespace) -> bool:
    view = await client.workflow(args.id)
    if args.json:
        show_json(view.to_dict())
        warn_unresponsive(view.silent)
        return True
    times = [("enqueued", view.enqueued_at), ("finished", view.ended_at)]
    show_fields([("workflow", view.name), ("id", view.id), ("state", view.state), *times, ("error", view.error)])
    print()
    show_steps(view)
    return True


def show_steps(view: WorkflowView) -> None:
    """Print the tree of a workflow's steps."""
    for line in format_table(("STEP", "STATE", "DURATION", "ID", "DETAILS"), _rows(view.steps)):
        print(line)
    if not view.is_complete:
        print_notice("some steps are missing: they have finished and are not in the history")
    warn_unresponsive(view.silent)


def _rows(steps: Sequence[WorkflowStep]) -> Iterator[Sequence[object]]:
    children: dict[int, list[WorkflowStep]] = {}
    for step in sorted(steps, key=lambda step: step.is_cleanup):  # A cleanup step starts after the others.
        children.setdefault(max(step.needs, default=0), []).append(step)
    # Each item has a step, the branch that leads to it, and the indentation of what is printed below it.
    stack = [(step, "", "") for step in reversed(children.get(0, []))]
    while stack:
        step, branch, indent = stack.pop()
        below, is_flat = children.get(step.number, []), len(indent) >= 3 * INDENTED_LEVELS
        needs = sorted(step.needs) if is_flat or len(step.needs) > 1 else []
        yield _row(f"{branch}{step.number} {step.name}", step, needs)
        for element in step.elements:
            if element.state in ("failed", "retrying", "running"):
                yield _row(f"{indent}{'│' if below else ' '}  · {element.name}", element, [])
        for child in reversed(below):
            is_last = child is below[-1]
            deeper = indent if is_flat else indent + ("   " if is_last else "│  ")
            stack.append((child, indent + ("└─ " if is_last else "├─ "), deeper))


def _row(label: str, step: WorkflowStep, needs: Sequence[int]) -> Sequence[object]:
    counts = ", ".join(f"{count} {state}" for state, count in step.counts.items())
    others = f" and {len(needs) - NAMED_NEEDS_COUNT} more" if len(needs) > NAMED_NEEDS_COUNT else ""
    details = [
        "cleanup" if step.is_cleanup else None,
        f"after {', '.join(map(str, needs[:NAMED_NEEDS_COUNT]))}{others}" if needs else None,
        f"map: {counts}" if counts else step.error,
        # The tree already shows which steps a step waits for.
        None if step.reason is None or step.reason.kind == "step" else format_reason(step.reason),
    ]
    duration = None if step.duration_ms is None else format_duration(step.duration_ms)
    state = "expired" if step.is_expired else step.state
    return Untruncated(label), state, duration, step.id, Untruncated("; ".join(filter(None, details)))
