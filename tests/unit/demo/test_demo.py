"""The parts of the demo: file analysis, merging, evaluation, the run log and screen output."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from examples.demo import analysis, report, run_log, screen
from examples.demo.analysis import FileCounts, analyse_all, analyse_file, analyse_source, list_sources, merge
from examples.demo.evaluation import (
    DemoEvaluation,
    NodeKill,
    count_runs_by_node,
    describe_periodic_runs,
    evaluate,
    find_delayed_run,
)
from examples.demo.run_log import (
    DELAYED,
    FINISHED,
    PERIODIC,
    STARTED,
    LoggedRun,
    RunLogEntry,
    RunLogReader,
    append_entry,
    collect_runs,
)
from examples.demo.snapshot import DemoSnapshot
from examples.demo.tasks import analyse
from zhero._model.views.models import ClusterView, MemberView

# --- one file -----------------------------------------------------------------------------------------------------

SAMPLE = b'''\
"""A module."""
if True:
    pass

class Outer:
    class Inner:
        async def method(self, a, b):
            async for it in a:
                if it and b or it:
                    return [x for x in it if x for y in x]
    def other(self):
        def inner(a):
            while a:
                a -= 1
            return lambda b: 1 if b else 2
        for it in self:
            yield it
'''


def test_branches_are_counted_per_function() -> None:
    assert analyse_source(SAMPLE) == {
        "bytes": len(SAMPLE),
        "lines": 17,
        "functions": 3,
        "classes": 2,
        # the first is in the module's top level
        "branches": 1 + 7 + 1 + 2,
        "most_branching": [(7, "Outer.Inner.method", 7), (2, "Outer.other.inner", 12), (1, "Outer.other", 11)],
        "problem": None,
    }


@pytest.mark.parametrize(
    ("body", "branches"),
    [
        ("pass", 0),
        ("if a: pass", 1),
        ("if a: pass\n    elif b: pass\n    else: pass", 2),
        ("for x in a: pass\n    else: pass", 1),
        ("while a: pass", 1),
        ("try: pass\n    except A: pass\n    except B: pass\n    finally: pass", 2),
        ("try: pass\n    except* A: pass", 1),
        ("match a:\n        case 1: pass\n        case _: pass", 2),
        ("return a if b else c", 1),
        ("return a and b and c", 2),
        ("return a and b or c", 2),
        ("return not a", 0),
        ("return [x for x in a]", 1),
        ("return {x: y for x in a if x if y for y in x}", 4),
        ("with a as b: pass", 0),
        ("return a.b[c if d else e](*f, **g)", 1),
    ],
)
def test_each_branching_construct_is_counted(body: str, branches: int) -> None:
    counts = analyse_source(f"def f(a, b):\n    {body}\n".encode())
    assert counts["problem"] is None
    assert counts["most_branching"] == [(branches, "f", 1)]
    assert counts["branches"] == branches


def test_branches_in_decorators_and_default_arguments_are_counted_for_the_function() -> None:
    counts = analyse_source(b"@a if b else c\ndef f(x=[i for i in y]): pass\n")
    assert counts["most_branching"] == [(2, "f", 2)]


def test_functions_are_ranked_by_branches_then_by_line() -> None:
    source = "".join(f"def f{i}():\n" + "    if a: pass\n" * (i % 4 + 1) for i in range(20))
    named = analyse_source(source.encode())["most_branching"]
    assert len(named) == analysis.MOST_BRANCHING_COUNT
    assert [name for _, name, _ in named] == [f"f{i}" for i in (3, 7, 11, 15, 19, 2, 6, 10, 14, 18)]


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        (b"", 0),
        (b"x = 1", 1),
        (b"x = 1\n", 1),
        (b"x = 1\r\ny = 2\r\n", 2),
        (b"x = 1\ry = 2\r", 2),
        (b"\xef\xbb\xbfx = '\xc3\xa4'\n", 1),
        (b"# -*- coding: latin-1 -*-\nx = '\xe4'\n", 2),
        (b"# ", 1),
        (b"x = '\\d'\n", 1),
    ],
    ids=["empty", "no newline", "newline", "crlf", "cr", "bom", "latin-1", "comment", "doubtful escape"],
)
def test_unusual_encodings_and_line_endings_are_parsed(source: bytes, lines: int) -> None:
    counts = analyse_source(source)
    assert counts["problem"] is None
    assert (counts["bytes"], counts["lines"]) == (len(source), lines)


@pytest.mark.parametrize(
    ("source", "kinds"),
    [
        (b"def f(:\n", ["SyntaxError"]),
        (b"if a:\nb\n", ["IndentationError"]),
        (b"x = 1\0\n", ["ValueError", "SyntaxError"]),  # depends on the Python version
        (b"x = '\xe4'\n", ["SyntaxError"]),
        (b"# coding: no-such\n", ["SyntaxError"]),
        (b"\xef\xbb\xbf# coding: latin-1\n", ["SyntaxError"]),
        (b"(" * 5000, ["SyntaxError", "MemoryError", "RecursionError"]),
        (b"x = " + b"-" * 100_000 + b"1\n", ["SyntaxError", "MemoryError", "RecursionError"]),
    ],
    ids=["syntax", "indentation", "null", "encoding", "coding", "bom and coding", "brackets", "deep"],
)
def test_parse_error_is_returned_as_a_result(source: bytes, kinds: list[str]) -> None:
    counts = analyse_source(source)
    assert (counts["problem"] or "").partition(":")[0] in kinds
    assert (counts["bytes"], counts["lines"]) == (len(source), len(source.splitlines()))
    assert (counts["functions"], counts["branches"], counts["most_branching"]) == (0, 0, [])


def test_tree_deeper_than_the_recursion_limit_is_analyzed() -> None:
    depth = sys.getrecursionlimit() + 200
    counts = analyse_source(f"x = a{'.b' * depth} if c else d\n".encode())
    assert (counts["problem"], counts["branches"]) == (None, 1)


def test_unreadable_file_is_returned_as_a_result(tmp_path: Path) -> None:
    assert (analyse_file(tmp_path, "none.py")["problem"] or "").startswith("FileNotFoundError")


# --- all files ----------------------------------------------------------------------------------------------------


def write_sources(root: Path, **files: str) -> None:
    for name, text in files.items():
        file = root / f"{name.replace('__', '/')}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)


def test_sources_are_listed_in_order_without_installed_packages(tmp_path: Path) -> None:
    write_sources(tmp_path, b="", a__z="", a__b__c="", B="", site="")
    for folder in ("site-packages", "a/dist-packages", "a/__pycache__"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "x.py").touch()
    (tmp_path / "a" / "data.txt").touch()
    assert list_sources(tmp_path) == ["B.py", "a/b/c.py", "a/z.py", "b.py", "site.py"]
    assert list_sources(tmp_path, 2) == ["B.py", "a/b/c.py"]


def test_standard_library_sources_are_found() -> None:
    root = analysis.standard_library()
    paths = list_sources(root)
    assert 100 < len(paths) <= analysis.SOURCES_MAX_COUNT
    assert {"ast.py", "asyncio/events.py"} <= {*paths}


def test_merged_counts_do_not_depend_on_order(tmp_path: Path) -> None:
    write_sources(tmp_path, a="def f(x):\n if x: pass\n", b="def f(x): return x\nclass C: pass\n", c="def (")
    steps: list[int] = []
    counts = analyse_all(tmp_path, ["a.py", "b.py", "c.py"], lambda: steps.append(1))
    figures = merge(counts)
    assert len(steps) == 3
    assert figures == merge(dict(reversed(counts.items())))
    assert (figures["files"], figures["lines"], figures["functions"], figures["classes"]) == (3, 5, 2, 1)
    assert figures["branches"] == 1
    assert figures["most_branching"] == [(1, "a.py", "f", 1), (0, "b.py", "f", 1)]
    assert [path for path, _ in figures["not_parsed"]] == ["c.py"]


def test_top_ten_functions_can_all_come_from_one_file(tmp_path: Path) -> None:
    many = "".join(f"def f{i:02}(x):\n" + " if x: pass\n" * (i + 2) for i in range(12))
    write_sources(tmp_path, a="def f(x):\n if x: pass\n", b=many)
    named = merge(analyse_all(tmp_path, ["a.py", "b.py"], lambda: None))["most_branching"]
    assert [name for _, _, name, _ in named] == [f"f{i:02}" for i in range(11, 1, -1)]


# --- evaluation -------------------------------------------------------------------------------------------------------

A, B = analyse_source(b"def a(): pass\n"), analyse_source(b"b = 1 if c else 2\n")
BOTH = {"a.py": A, "b.py": B}


def run_entries(node: str, path: str, began_s: float, ended_s: float | None = None) -> list[RunLogEntry]:
    """Return the run log entries of one run."""
    began = [RunLogEntry(STARTED, node, began_s, path)]
    return began if ended_s is None else [*began, RunLogEntry(FINISHED, node, ended_s, path)]


def evaluate_with(**other: Any) -> DemoEvaluation:
    """Evaluate a successful run on two files, with some arguments overridden."""
    arguments: dict[str, Any] = {
        "accepted": ["a.py", "b.py"],
        "results": BOTH,
        "has_delayed_result": True,
        "entries": [*run_entries("web-1", "b.py", 1.0, 1.5), *run_entries("web-2", "a.py", 1.0, 2.0)],
        "reference": BOTH,
        "kills": [],
        "nodes": 3,
        **other,
    }
    return evaluate(**arguments)


def test_evaluation_passes_if_the_demo_had_no_problems() -> None:
    evaluation = evaluate_with(kills=[NodeKill("web-1", 3.0), NodeKill("web-2", 4.0)])
    assert evaluation.passed
    assert evaluation.counts_line == "jobs=3 done=3 repeated=0 running=0 untold=0"
    assert evaluation.result_line == "lost=0 equal=yes nodes=3 killed=2"


def test_evaluation_fails_if_an_accepted_job_has_no_result() -> None:
    evaluation = evaluate_with(results={"b.py": B})
    assert not evaluation.passed
    assert evaluation.counts_line == "jobs=3 done=2 repeated=0 running=0 untold=0"
    assert evaluation.result_line == "lost=1 equal=no nodes=3 killed=0"
    assert evaluation.problems[0] == "1 jobs were accepted but returned no result: a.py"


def test_evaluation_reports_a_missing_result_of_the_delayed_job() -> None:
    evaluation = evaluate_with(has_delayed_result=False)
    assert evaluation.result_line == "lost=1 equal=yes nodes=3 killed=0"
    assert evaluation.problems == ("1 jobs were accepted but returned no result: the delayed job",)


def test_evaluation_allows_a_second_run_of_a_job_whose_node_was_killed() -> None:
    entries = [
        *run_entries("web-1", "a.py", 1.0),
        *run_entries("web-1", "b.py", 1.0, 1.9),
        *run_entries("web-2", "a.py", 2.5, 2.6),
    ]
    evaluation = evaluate_with(entries=entries, kills=[NodeKill("web-1", 2.0)])
    assert evaluation.passed
    assert evaluation.counts_line == "jobs=3 done=3 repeated=1 running=1 untold=0"
    (impact,) = evaluation.interrupted
    assert impact.elsewhere_s == 0.5
    assert impact.description == (
        "web-1 was killed with 1 jobs running and 0 finished but not yet reported: the first ran again 0.50 s later"
    )


def test_evaluation_allows_a_second_run_if_the_node_died_before_reporting_the_result() -> None:
    entries = [
        *run_entries("web-1", "a.py", 1.0, 1.9),
        *run_entries("web-1", "b.py", 1.0, 1.8),
        *run_entries("web-2", "a.py", 2.5, 2.6),
    ]
    evaluation = evaluate_with(entries=entries, kills=[NodeKill("web-1", 2.0)])
    assert evaluation.passed
    assert evaluation.counts_line == "jobs=3 done=3 repeated=1 running=0 untold=1"


def test_evaluation_reports_no_repeated_jobs_when_an_idle_node_is_killed() -> None:
    (impact,) = evaluate_with(kills=[NodeKill("web-1", 3.0)]).interrupted
    assert impact.description == (
        "web-1 was killed with 0 jobs running and 0 finished but not yet reported: none ran again"
    )


@pytest.mark.parametrize("killed", [[], ["web-3"], ["web-1"]])
def test_evaluation_fails_if_a_job_ran_twice_although_its_node_was_not_killed(killed: list[str]) -> None:
    entries = [*run_entries("web-1", "b.py", 1.0, 1.5)]
    for at_s in (1.0, 2.0, 3.0):
        entries += run_entries("web-1" if at_s == 1.0 else "web-2", "a.py", at_s, at_s + 0.5)
    evaluation = evaluate_with(entries=entries, kills=[NodeKill(node, 2.0) for node in killed])
    assert not evaluation.passed
    assert evaluation.problems == (
        "1 files were analyzed again although the node that first analyzed them was not killed: a.py",
    )
    assert evaluation.result_line == f"lost=0 equal=yes nodes=3 killed={len(killed)}"


def test_problems_recorded_during_the_demo_fail_the_evaluation() -> None:
    evaluation = evaluate_with(known_problems=["web-2 has ended by itself"])
    assert not evaluation.passed
    assert evaluation.problems == ("web-2 has ended by itself",)


def other(field: str) -> FileCounts:
    """Return the counts `A` with one field changed."""
    changed: Any = {**A}
    changed[field] = [(0, "b", 1)] if field == "most_branching" else "SyntaxError" if field == "problem" else 99
    return changed


@pytest.mark.parametrize("field", list(A))
def test_difference_in_any_field_makes_results_unequal(field: str) -> None:
    evaluation = evaluate_with(results={"a.py": other(field), "b.py": B})
    assert (evaluation.equal, evaluation.lost, evaluation.passed) == (False, 0, False)
    assert evaluation.result_line == "lost=0 equal=no nodes=3 killed=0"


def test_evaluation_detects_results_that_are_swapped_between_two_files() -> None:
    evaluation = evaluate_with(results={"a.py": B, "b.py": A})
    assert merge({"a.py": B, "b.py": A})["branches"] == merge(BOTH)["branches"]
    assert not evaluation.equal


def test_evaluation_fails_if_a_result_has_no_matching_run_in_the_log() -> None:
    evaluation = evaluate_with(entries=run_entries("web-1", "a.py", 1.0, 2.0))
    assert not evaluation.passed
    assert evaluation.problems == ("1 files have a result, but no job recorded that it analyzed them: b.py",)


def test_evaluation_reports_a_job_that_ran_without_being_accepted() -> None:
    runs = [item for path in ("a.py", "b.py", "c.py") for item in run_entries("web-1", path, 1.0, 2.0)]
    assert evaluate_with(entries=runs).problems == (
        "1 files were analyzed although the cluster accepted no job for them: c.py",
    )


def test_problem_message_names_at_most_five_files() -> None:
    paths = [f"{i}.py" for i in range(9)]
    (lost, *_) = evaluate_with(accepted=paths, results={}).problems
    assert lost == "9 jobs were accepted but returned no result: 0.py, 1.py, 2.py, 3.py, 4.py, ..."


def test_run_statistics_are_read_from_the_run_log() -> None:
    entries = [
        *run_entries("web-1", "a.py", 1.0, 2.0),
        RunLogEntry(PERIODIC, "web-1", 1.0, "7"),
        *run_entries("web-2", "b.py", 1.0),
        RunLogEntry(PERIODIC, "web-2", 2.0, "8"),
        *run_entries("web-2", "c.py", 1.0),
        RunLogEntry(PERIODIC, "web-3", 4.5, "8"),
        RunLogEntry(DELAYED, "web-3", 5.0, ""),
    ]
    assert list(count_runs_by_node(entries).items()) == [("web-2", 2), ("web-1", 1)]
    assert describe_periodic_runs(entries) == "the periodic task ran 3 times (1 duplicates), at most 2.5 s apart"
    assert find_delayed_run(entries) == ("web-3", 5.0)
    assert (count_runs_by_node([]), describe_periodic_runs([]), find_delayed_run([])) == (
        {},
        "the periodic task never ran",
        None,
    )


# --- the run log ------------------------------------------------------------------------------------------------------

WRITER_PROGRAM = """
from examples.demo.run_log import append_entry
for number in range(300):
    append_entry("began", str(number))
"""


def test_processes_can_share_one_run_log(tmp_path: Path) -> None:
    shared = tmp_path / "record"
    writers = [
        subprocess.Popen(
            [sys.executable, "-c", WRITER_PROGRAM],
            cwd=Path(__file__).parents[3],
            env={**os.environ, run_log.RUN_LOG_VARIABLE: str(shared), run_log.NODE_VARIABLE: name},
        )
        for name in "ab"
    ]
    try:
        assert [item.wait(60) for item in writers] == [0, 0]
    finally:
        for item in writers:
            item.kill()
            item.wait()
    entries = RunLogReader(shared).read()
    assert sorted((item.node, int(item.detail)) for item in entries) == [(name, i) for name in "ab" for i in range(300)]


def set_node_environment(monkeypatch: pytest.MonkeyPatch, node: str, path: Path) -> None:
    monkeypatch.setenv(run_log.RUN_LOG_VARIABLE, str(path))
    monkeypatch.setenv(run_log.NODE_VARIABLE, node)


def test_reader_returns_new_entries_and_waits_for_partial_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "record"
    set_node_environment(monkeypatch, "web-1", path)
    reader = RunLogReader(path)
    assert reader.read() == []
    append_entry(STARTED, "ä b.py")
    assert [(item.kind, item.node, item.detail) for item in reader.read()] == [(STARTED, "web-1", "ä b.py")]
    with path.open("ab") as file:
        file.write(b"ended\tweb-1\t12")
        file.flush()
        assert reader.read() == []
        file.write(b".5\ta.py\n")
    assert reader.read() == [RunLogEntry(FINISHED, "web-1", 12.5, "a.py")]
    assert len(reader.entries) == 2


def test_start_and_end_entries_are_paired_into_runs() -> None:
    entries = [
        *run_entries("web-1", "a.py", 1.0),
        *run_entries("web-2", "b.py", 1.5, 2.0),
        RunLogEntry(PERIODIC, "web-2", 2.5, "1"),
        *run_entries("web-2", "a.py", 3.0, 4.0),
        RunLogEntry(FINISHED, "web-3", 5.0, "c.py"),
    ]
    assert collect_runs(entries) == [
        LoggedRun("web-1", "a.py", 1.0, None),
        LoggedRun("web-2", "b.py", 1.5, 2.0),
        LoggedRun("web-2", "a.py", 3.0, 4.0),
    ]


def test_task_logs_its_run_only_inside_a_demo_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_sources(tmp_path, a="def f(x):\n if x: pass\n")
    expected = analyse_file(tmp_path, "a.py")
    assert analyse.run(root=str(tmp_path), path="a.py") == expected
    set_node_environment(monkeypatch, "web-9", tmp_path / "record")
    assert analyse.run(root=str(tmp_path), path="a.py") == expected
    (run,) = collect_runs(RunLogReader(tmp_path / "record").read())
    assert (run.node, run.path) == ("web-9", "a.py")
    assert run.finished_s is not None
    assert run.finished_s >= run.started_s


# --- the report -------------------------------------------------------------------------------------------------------


def test_report_contains_the_counts(tmp_path: Path) -> None:
    write_sources(tmp_path, a="def f(x):\n if x: pass\n", c="def (")
    text = report.as_markdown(merge(analyse_all(tmp_path, ["a.py", "c.py"], lambda: None)), "3.x")
    assert "| files | 2 |" in text
    assert "| files parsed | 1 |" in text
    assert "| 1 | f | a.py:1 |" in text
    assert "| c.py | SyntaxError: " in text


def test_report_escapes_pipes_and_newlines_in_cells() -> None:
    figures = merge({"a|b.py": {**A, "problem": "bad\n| thing"}})
    assert "| a\\|b.py | bad \\| thing |" in report.as_markdown(figures, "3.x")


# --- snapshots and screens --------------------------------------------------------------------------------------------


def member(name: str, joined: int, **other: Any) -> MemberView:
    arguments: dict[str, Any] = {"owner": False, "slots": 2, "busy": 1, **other}
    return MemberView(name, name, "tcp://127.0.0.1:1", 40 + joined, "1", tasks=(), joined=joined, **arguments)


def make_snapshot(**other: Any) -> DemoSnapshot:
    view = ClusterView(
        members=(member("web-3", 3, lagging=True), member("web-2", 2, owner=True), member("web-1", 1)),
        queues={"global": 5, "local": 1, "delayed": 2, "processing": 3},
        dead=0,
        plans=(),
        missing=(),
        uptime_ms=1,
        degraded=4,
        silent=("web-1",),
    )
    arguments: dict[str, Any] = {
        "elapsed_s": 12.34,
        "view": view,
        "finished": 7,
        "total": 10,
        "shares": {"web-0": 1, "web-2": 5, "web-1": 2},
        "killed": {"web-0", "web-1"},
        **other,
    }
    return DemoSnapshot(**arguments)


def test_snapshot_lists_current_and_former_members() -> None:
    assert make_snapshot().rows() == [
        ("web-1", "killed (seen alive)", "", "-", "2", "25 %", "41"),
        ("web-2", "alive", "owner", "1 of 2", "5", "62 %", "42"),
        ("web-3", "lagging", "", "1 of 2", "0", "0 %", "43"),
        ("web-0", "killed", "", "-", "1", "12 %", "-"),
    ]
    queues = "global 5, local 1, delayed 2, processing 3, under-replicated 4, no reply from web-1"
    assert make_snapshot().format_line() == (
        " 12.3 s  7/10 files | web-1 killed (seen alive), web-2* 5, web-3 lagging, web-0 killed | " + queues
    )


def test_status_line_shows_a_waiting_message_until_the_cluster_responds() -> None:
    empty = make_snapshot(view=None, shares={}, killed=(), finished=0)
    assert empty.format_line() == " 12.3 s  0/10 files | no members | waiting for the cluster to report its status"


def test_plain_screen_prints_one_snapshot_per_second(capsys: pytest.CaptureFixture[str]) -> None:
    with screen.PlainScreen().live() as show:
        for elapsed_s in (0.1, 0.5, 1.0, 1.2, 1.9, 3.0):
            show(make_snapshot(elapsed_s=elapsed_s))
    lines = capsys.readouterr().out.splitlines()
    assert [line.split(" s ")[0].strip() for line in lines] == ["0.1", "1.2", "3.0"]


def test_output_without_a_terminal_has_no_control_codes(
    capsys: pytest.CaptureFixture[str],
) -> None:
    chosen = screen.choose_screen(plain=False)
    chosen.print_line("\x1b[31mred\r")
    with chosen.bar("work", 2) as advance:
        advance()
        advance()
    chosen.print_table("title", ("NAME", "COUNT"), [("a\x1b", "1"), ("x" * 200, "2")])
    lines = capsys.readouterr().out.splitlines()
    assert lines[:2] == ["\\x1b[31mred\\r", "work: 2 files"]
    assert lines[3:6] == ["title", f"  NAME{' ' * 86}  COUNT", f"  a\\x1b{' ' * 85}  1"]
    assert all(line.isprintable() for line in lines)


def test_demo_uses_the_rich_library_only_if_it_is_installed_and_enabled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert isinstance(screen.choose_screen(plain=True), screen.PlainScreen)
    assert isinstance(screen.choose_screen(plain=False), screen.RichScreen)
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    assert isinstance(screen.choose_screen(plain=False), screen.PlainScreen)
