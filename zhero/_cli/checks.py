"""The checks of `zhero doctor`. They evaluate what `probes` has observed, and perform no I/O.

Each check produces one finding with a level: *ok*, *warning* (it works, but needs attention) or *problem* (it does not
work, or soon will not). Only a problem makes the command fail. Missing information is not evaluated: for example, a
node that does not report its time gets no clock warning.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal

from zhero._model.views.problems import Problem
from zhero._runtime.discovery.addresses import is_loopback
from zhero._runtime.discovery.cluster import SET_CLUSTER_HINT, Cluster
from zhero._runtime.discovery.directory import NodeEntry, parse_endpoint
from zhero._runtime.discovery.surroundings import LOCAL_DISK_HINT
from zhero._runtime.settings.settings import Settings

Level = Literal["ok", "warning", "problem"]

MIN_VERSIONS = {
    "python": (3, 15),
    "pyzmq": (27, 3),
    "libzmq": (4, 3),
    "msgpack": (1, 2, 4),
    "psutil": (7, 2, 2),
    "waitress": (3, 1, 1),
}
"""The oldest supported version of Python and of each library that zhero needs."""
CLOCK_WARNING_MS, CLOCK_PROBLEM_MS = 1_000, 60_000
"""The clock differences between hosts above which `zhero doctor` reports a warning or a problem, respectively.

A node uses its own clock to convert a job's `run_at` time into a delay. If that clock is wrong, the job runs at the
wrong time.
"""
DESCRIPTORS_BASE, DESCRIPTORS_PER_MEMBER = 64, 8
"""The number of file descriptors that a node's process needs: a base number, and an extra number per member.

These values leave room for the application. zhero itself uses only about 20 descriptors, plus 5 or 6 per member.
"""
FREE_WARNING_BYTES, FREE_PROBLEM_BYTES = 256 * 1024 * 1024, 16 * 1024 * 1024
"""The free space on the journal's disk below which `zhero doctor` reports a warning or a problem, respectively."""
HEADROOM_MEMBER_COUNT = 50
"""A cluster size that `zhero doctor` plans for, even if the cluster is smaller now.

The command warns if the limit on open files would be too low for this many members.
"""


# --- observations -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RuntimeDirState:
    """The state of a runtime directory. `error` is the reason why a node would reject it, or "" if it is usable."""

    path: str
    exists: bool
    error: str = ""


@dataclass(frozen=True, slots=True)
class LocalEntry:
    """The file that registers one local node for discovery. `is_running` is True if the node's process still exists."""

    entry: NodeEntry
    endpoint: str
    is_running: bool


@dataclass(frozen=True, slots=True)
class SeedState:
    """One address from the `join` setting, after name resolution.

    Attributes:
        name: The address as configured.
        endpoints: The endpoints that it resolves to.
        is_remote: Whether any of the endpoints is on another host.
        error: The reason why resolution failed, or "".
    """

    name: str
    endpoints: tuple[str, ...] = ()
    is_remote: bool = False
    error: str = ""


@dataclass(frozen=True, slots=True)
class JournalDisk:
    """The directory that holds the journals of this project's nodes, and the state of its disk."""

    path: str
    free_bytes: int
    network_warning: str = ""
    is_writable: bool = True


@dataclass(frozen=True, slots=True)
class NodeProbe:
    """The result of `zhero doctor`'s attempt to contact a node at one endpoint.

    Attributes:
        error: The reason why the probe failed, or "" if the node replied.
        refused: Whether the host refused the connection.
        node: The node's id.
        version: The node's version of zhero.
        ahead_ms: The node's clock minus the local clock, or None if the node does not report its time.
        uncertainty_ms: The maximum measurement error of `ahead_ms`.
        members: The node's member list as a mapping from id to name, or None if the node did not report the list.
        problems: The problems in the cluster's status, as this node reports it.
    """

    error: str = ""
    refused: bool = False
    node: str = ""
    name: str = ""
    version: str = ""
    ahead_ms: int | None = None
    uncertainty_ms: int = 0
    members: Mapping[str, str] | None = None
    problems: tuple[Problem, ...] = ()


@dataclass(frozen=True, slots=True)
class SetupState:
    """What `zhero doctor` has observed about this host's configuration and nodes. Requires valid settings.

    Attributes:
        cluster: The cluster, with the name that its running nodes use.
        runtime_dirs: The directories through which nodes on this host discover each other.
        entries: The nodes' registration files in those directories.
        unreadable: The files in those directories that are not valid registration files.
        bind_error: The reason why a node could not listen on the `bind` endpoint, or "".
        seeds: The addresses in the `join` setting.
        discovered: The names of further members that the probed nodes reported, by endpoint.
        results: The probe results, by endpoint. In a very large cluster, some endpoints are not probed.
        journals: The free space on the disk that holds the journals, or None if there are no journals yet.
        problems: The problems in the data directory.
    """

    settings: Settings
    cluster: Cluster
    runtime_dirs: tuple[RuntimeDirState, ...]
    entries: tuple[LocalEntry, ...] = ()
    unreadable: tuple[str, ...] = ()
    bind_error: str = ""
    seeds: tuple[SeedState, ...] = ()
    discovered: Mapping[str, str] = field(default_factory=dict[str, str])
    results: Mapping[str, NodeProbe] = field(default_factory=dict[str, NodeProbe])
    journals: JournalDisk | None = None
    problems: tuple[Problem, ...] = ()


@dataclass(frozen=True, slots=True)
class Observations:
    """Everything that `zhero doctor` has observed about this host and the cluster.

    Attributes:
        versions: The versions of Python, zhero and its libraries, by name.
        descriptors: The limit on open files, or None if there is none.
        setup: The remaining observations, or an error message if the settings are invalid.
    """

    versions: Mapping[str, str]
    descriptors: int | None
    setup: SetupState | str


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check, printed as one line. `what` is its subject, and `advice` the recommended action."""

    what: str
    level: Level
    found: str
    advice: str = ""


# --- checks -----------------------------------------------------------------------------------------------------------


def evaluate(observations: Observations) -> list[Finding]:
    """Run all checks of `zhero doctor`. Return the results, starting with what an operator should fix first."""
    findings = [_check_versions(observations.versions)]
    if isinstance(observations.setup, str):
        advice = "fix this first; the checks that need valid settings were skipped"
        findings.append(Finding("settings", "problem", observations.setup, advice))
        return [*findings, _check_descriptors(observations.descriptors, 1)]
    setup = observations.setup
    members = len({node for result in setup.results.values() for node in result.members or ()})
    findings += [
        _check_settings(setup),
        _check_descriptors(observations.descriptors, members),
        _check_runtime_dirs(setup.runtime_dirs),
    ]
    findings += [
        Finding("runtime file", "warning", f"{file} is not a valid node registration file", "remove it")
        for file in setup.unreadable
    ]
    findings += [
        Finding(
            f"entry {local.entry.name}",
            "warning",
            f"this registration file was left behind by process {local.entry.pid}, which no longer exists",
            "`zhero doctor --fix` removes the file",
        )
        for local in stale_entries(setup)
    ]
    if setup.journals is not None:
        findings.append(_check_journal_disk(setup.journals))
        if setup.journals.network_warning:
            findings.append(Finding("file system", "warning", setup.journals.network_warning, LOCAL_DISK_HINT))
    findings.append(_check_bind(setup))
    findings += [_check_seed(seed, setup) for seed in setup.seeds]
    findings += _check_nodes(setup, observations.versions["zhero"])
    findings += [
        Finding(f"{item.kind} {item.subject}".rstrip(), "problem" if item.severity == "error" else "warning", item.text)
        for item in all_problems(setup)
    ]
    return findings


def all_problems(setup: SetupState) -> list[Problem]:
    """Merge the problems that the nodes report. The parts of a divided cluster report different ones."""
    merged: list[Problem] = []
    for problems in (*(result.problems for result in setup.results.values()), setup.problems):
        known = {(problem.kind, problem.subject) for problem in merged}  # The counts in the texts may differ.
        merged += [problem for problem in problems if (problem.kind, problem.subject) not in known]
    return merged


def stale_entries(setup: SetupState) -> list[LocalEntry]:
    """Return the registration files of dead nodes on this host.

    A node counts as dead if its process no longer exists and its endpoint does not respond.
    """
    return [
        local
        for local in setup.entries
        if not local.is_running and local.endpoint in setup.results and setup.results[local.endpoint].error
    ]


def worst_level(findings: Iterable[Finding]) -> Level:
    levels = {finding.level for finding in findings}
    return "problem" if "problem" in levels else "warning" if "warning" in levels else "ok"


def _check_versions(versions: Mapping[str, str]) -> Finding:
    summary = ", ".join(f"{name} {version}" for name, version in versions.items())
    old = [
        f"{name} {'.'.join(map(str, needed))}"
        for name, needed in MIN_VERSIONS.items()
        if tuple(map(int, re.findall(r"\d+", versions[name])[: len(needed)])) < needed
    ]
    if old:
        return Finding("versions", "problem", summary, f"install {' and '.join(old)} or newer")
    return Finding("versions", "ok", summary)


def _check_settings(setup: SetupState) -> Finding:
    cluster = setup.cluster
    overrides = [f"{name} ({origin})" for name, _, origin in setup.settings.explain() if origin != "default"]
    origin_note = f" ({cluster.name_origin})" if cluster.name_origin else ""
    summary = f"cluster {cluster.name}{origin_note}; non-default settings: {', '.join(overrides) or 'none'}"
    if cluster.name_warning:
        return Finding("settings", "problem", f"{summary}; {cluster.name_warning}", SET_CLUSTER_HINT)
    return Finding("settings", "ok", summary)


def _check_descriptors(limit: int | None, members: int) -> Finding:
    if limit is None:
        return Finding("descriptors", "ok", "no limit")
    needed = DESCRIPTORS_BASE + DESCRIPTORS_PER_MEMBER * members
    recommended = DESCRIPTORS_BASE + DESCRIPTORS_PER_MEMBER * max(HEADROOM_MEMBER_COUNT, 2 * members)
    if limit >= recommended:
        return Finding("descriptors", "ok", f"the limit is {limit} open files")
    advice = f"raise the limit of open files: ulimit -n {max(4096, 2 * recommended)}"
    if limit < needed:
        found = f"the limit is {limit} open files, but {members} members need {needed} open files"
        return Finding("descriptors", "problem", found, advice)
    found = f"the limit is {limit} open files: enough for now, but not for a larger cluster"
    return Finding("descriptors", "warning", found, advice)


def _check_runtime_dirs(directories: Collection[RuntimeDirState]) -> Finding:
    errors = [directory.error for directory in directories if directory.error]
    if len(errors) == len(directories):
        return Finding("runtime directory", "problem", errors[0])
    if errors:
        advice = "nodes cannot register here, so a process that searches only this directory finds no node"
        return Finding("runtime directory", "warning", errors[0], advice)
    existing = [directory.path for directory in directories if directory.exists]
    if existing:
        return Finding("runtime directory", "ok", f"{', '.join(existing)}, private to this user")
    return Finding("runtime directory", "ok", f"{next(iter(directories)).path} will be created by the first node")


def _check_journal_disk(journals: JournalDisk) -> Finding:
    if not journals.is_writable:
        advice = "no node can start: set data_dir to a writable folder"
        return Finding("journals", "problem", f"{journals.path} is not writable", advice)
    found = f"{journals.free_bytes // 1024**2:,} MiB are free at {journals.path}"
    if journals.free_bytes >= FREE_WARNING_BYTES:
        return Finding("journals", "ok", found)
    # A node refuses jobs before the disk is completely full, so that it can still record the jobs that are running.
    level: Level = "problem" if journals.free_bytes < FREE_PROBLEM_BYTES else "warning"
    return Finding("journals", level, found, "free some space: a node with a full disk cannot store new jobs")


def _check_bind(setup: SetupState) -> Finding:
    bind = setup.settings.bind
    host, port = parse_endpoint(bind) or ("", 0)
    if is_loopback(host) and setup.settings.advertise is None:
        remote_seeds = [seed.name for seed in setup.seeds if seed.is_remote]
        if remote_seeds:
            return Finding(
                "bind",
                "problem",
                f"{bind} is reachable only from this host, so the remote node {remote_seeds[0]} in `join` cannot "
                "connect back",
                "bind to an address that the other host can reach (use insecure = true only in a fully trusted "
                "network)",
            )
    if not setup.bind_error:
        return Finding("bind", "ok", f"{bind} is free" if port else f"{bind}: any free port")
    names = [
        local.entry.name
        for local in setup.entries
        if local.is_running and parse_endpoint(local.entry.endpoint) == (host, port)
    ]
    if names and port:
        return Finding("bind", "ok", f"{bind} is in use by node {names[0]} of this cluster")
    return Finding("bind", "problem", setup.bind_error, "choose another port, or port 0 for a free one")


def _check_seed(seed: SeedState, setup: SetupState) -> Finding:
    what = f"seed {seed.name}"
    if seed.error:
        advice = "check the spelling of the host name and the DNS server"
        return Finding(what, "problem", f"the name cannot be resolved ({seed.error})", advice)
    tried = {endpoint: setup.results[endpoint] for endpoint in seed.endpoints if endpoint in setup.results}
    failed = {endpoint: result for endpoint, result in tried.items() if result.error}
    summary = "; ".join(
        result.error if endpoint == seed.name else f"{endpoint} {result.error}" for endpoint, result in failed.items()
    )
    if len(failed) < len(tried):
        if not failed:
            return Finding(what, "ok", "responds" if len(tried) == 1 else f"all {len(tried)} addresses respond")
        found = f"{len(failed)} of {len(tried)} addresses do not respond: {summary}"
        return Finding(
            what, "warning", found, "no action is needed if the nodes at these addresses are starting or stopping"
        )
    if all(result.refused for result in failed.values()):
        advice = (
            "start a node at that address, or join a running node. A node that reaches no address in `join` starts "
            "alone after 5 s"
        )
    else:
        advice = f"check that a node of cluster {setup.cluster.name} runs there, and that no firewall blocks the port"
    return Finding(what, "problem", summary or "the name resolves to no address", advice)


def _check_nodes(setup: SetupState, version: str) -> Iterator[Finding]:
    stale = {local.endpoint for local in stale_entries(setup)}
    names = {**{local.endpoint: local.entry.name for local in setup.entries}, **setup.discovered}
    lagging = {problem.subject for problem in all_problems(setup) if problem.kind == "lagging_node"}
    responses: dict[str, NodeProbe] = {}  # By node id, because a node may have several endpoints.
    for endpoint, result in setup.results.items():
        if result.node in responses:
            continue
        if not result.error:
            responses[result.node] = result
            yield _check_responding_node(endpoint, result, version)
        elif endpoint in names and endpoint not in stale:
            yield _check_unresponsive_node(names[endpoint], endpoint, result, names[endpoint] in lagging)
    yield _check_membership(list(responses.values()))


def _check_responding_node(endpoint: str, result: NodeProbe, version: str) -> Finding:
    """Check the version, clock and member list of a node that responds."""
    found, advice = [f"responds at {endpoint}", f"zhero {result.version}"], list[str]()
    level: Level = "ok"
    if result.version != version:
        level = "warning"
        advice.append(
            f"the node's version differs from this command's version (zhero {version}): run the same version everywhere"
        )
    if result.ahead_ms is not None:
        off_ms = max(0, abs(result.ahead_ms) - result.uncertainty_ms)
        direction = "ahead" if result.ahead_ms > 0 else "behind"
        within = f" (+/- {result.uncertainty_ms} ms)" if off_ms else ""
        found.append(
            f"its clock is {abs(result.ahead_ms)} ms {direction}{within}" if off_ms else "its clock is in sync"
        )
        if off_ms > CLOCK_WARNING_MS:
            level = "problem" if off_ms > CLOCK_PROBLEM_MS else "warning"
            advice.append(
                "synchronize the clocks with NTP, then restart the node: a node reads the system clock only at startup"
            )
    if result.members is None:
        level = "problem"
        found.append("the node does not report its member list")
        advice.append("check the node's log, or restart the node")
    return Finding(f"node {result.name}", level, ", ".join(found), "; ".join(advice))


def _check_unresponsive_node(name: str, endpoint: str, result: NodeProbe, is_lagging: bool) -> Finding:
    """Return a `zhero doctor` result that gives the likely reason why a node does not respond."""
    if is_lagging:
        found = f"{endpoint} {result.error}; the node still sends heartbeats, but its event loop is blocked"
        advice = "the node's log names the job that blocks the loop; run that job in a thread or a process"
        return Finding(f"node {name}", "problem", found, advice)
    if result.refused:
        advice = "the node has just stopped, or it listens at another address: check its `advertise` setting"
    else:
        advice = "the node may be stopped or overloaded, or a firewall may block it"
    return Finding(f"node {name}", "problem", f"{endpoint} {result.error}", advice)


def _check_membership(responses: list[NodeProbe]) -> Finding:
    """Check that the responding nodes agree on the member list."""
    views = {result.name: result.members for result in responses if result.members is not None}
    if not views:
        return Finding("cluster", "ok", "no node responds, so there is no cluster to check")
    if member_lists_differ(responses):
        summary = "; ".join(f"{name} sees {', '.join(sorted(view.values()))}" for name, view in views.items())
        advice = "check that the nodes can reach each other (addresses, firewall); connected nodes agree within seconds"
        return Finding("cluster", "problem", f"nodes do not agree on the member list: {summary}", advice)
    count = len(next(iter(views.values())))
    summary = f"{count} members, and all responding nodes agree on the member list" if count > 1 else "one member"
    return Finding("cluster", "ok", summary)


def member_lists_differ(responses: Iterable[NodeProbe]) -> bool:
    """Return whether the responding nodes report different sets of members."""
    return len({frozenset(result.members) for result in responses if result.members is not None}) > 1
