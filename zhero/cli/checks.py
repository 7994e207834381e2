"""The checks of `zhero doctor`. They evaluate what `probes` has observed, and perform no I/O.

Each check produces one finding with a level: *ok*, *warning* (it works, but needs attention) or *problem* (it does not
work, or soon will not). Only a problem makes the command fail. Missing information is not evaluated: for example, a
node that does not report its time gets no clock warning.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal

from ..cluster.addresses import is_loopback
from ..cluster.cluster import NAME_IT, Cluster
from ..cluster.directory import Entry, address_of
from ..settings.resolve import Settings

Level = Literal["ok", "warning", "problem"]

NEEDED = {"python": (3, 11), "pyzmq": (26, 0), "libzmq": (4, 3), "msgpack": (1, 2, 4)}
"""The oldest supported versions."""
CLOCK_WARNING_MS, CLOCK_PROBLEM_MS = 1_000, 60_000
"""Thresholds for clock skew. Skew matters because the node that accepts a job converts `run_at` with its own clock."""
DESCRIPTORS_BASE, DESCRIPTORS_PER_MEMBER = 64, 8
"""The file descriptors that a node needs. It uses 20 plus 5 or 6 per member, and the application uses some too."""
FREE_WARNING_BYTES, FREE_PROBLEM_BYTES = 256 * 1024 * 1024, 16 * 1024 * 1024
"""Thresholds for free space on the journal disk. On a full disk, a node frees a few MiB to record running jobs."""
ROOM_COUNT = 50
"""The cluster size for which the descriptor limit should suffice, even if the cluster is smaller now."""


# --- observations -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Place:
    """The state of a runtime directory. `error` is the reason why a node would reject it, or "" if it is usable."""

    path: str
    exists: bool
    wrong: str = ""


@dataclass(frozen=True, slots=True)
class Shown:
    """A node's entry in the runtime directory. `is_running` is whether a process with the entry's pid exists."""

    entry: Entry
    endpoint: str
    runs: bool


@dataclass(frozen=True, slots=True)
class Seed:
    """One address from the `join` setting, after name resolution.

    Attributes:
        name: The address as configured.
        endpoints: The endpoints that it resolves to.
        is_remote: Whether any of the endpoints is on another host.
        error: The reason why resolution failed, or "".
    """

    name: str
    endpoints: tuple[str, ...] = ()
    far: bool = False
    wrong: str = ""


@dataclass(frozen=True, slots=True)
class Journals:
    """The journal directory of nodes started here, and the free space on its disk."""

    path: str
    free_bytes: int


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of contacting one endpoint.

    Attributes:
        error: The reason why the probe failed, or "" if the node replied.
        refused: Whether the host refused the connection.
        node: The node's id.
        name: The node's name.
        version: The node's version of zhero.
        ahead_ms: The node's clock minus the local clock, or None if the node does not report its time.
        uncertainty_ms: The maximum measurement error of `ahead_ms`.
        members: The names of the members that the node knows, by id, or None if it did not report them.
        lagging: The names of members whose event loop is delayed.
        suspects: The names of members that the node suspects to be dead.
        silent: The names of members that did not reply to the node.
    """

    wrong: str = ""
    refused: bool = False
    node: str = ""
    name: str = ""
    version: str = ""
    ahead_ms: int | None = None
    within_ms: int = 0
    members: Mapping[str, str] | None = None
    late: tuple[str, ...] = ()
    suspects: tuple[str, ...] = ()
    silent: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Site:
    """The observations that require valid settings.

    Attributes:
        settings: The resolved settings.
        cluster: The cluster, with its current name.
        runtime_dirs: The directories through which nodes on this host discover each other.
        entries: The node entries in those directories.
        unreadable: The files in those directories that are not valid entries.
        bind_error: The reason why a node could not listen on the `bind` endpoint, or "".
        seeds: The addresses of the `join` setting.
        discovered: The names of further members that the probed nodes reported, by endpoint.
        results: The probe results, by endpoint. In a very large cluster, some endpoints are not probed.
        journals: The journal disk, or None if there are no journals yet.
        secret_warning: The reason why other users can read the secret file, or "".
    """

    settings: Settings
    cluster: Cluster
    places: tuple[Place, ...]
    shown: tuple[Shown, ...] = ()
    unreadable: tuple[str, ...] = ()
    bind_wrong: str = ""
    seeds: tuple[Seed, ...] = ()
    known: Mapping[str, str] = field(default_factory=dict[str, str])
    answers: Mapping[str, Answer] = field(default_factory=dict[str, Answer])
    journals: Journals | None = None
    secret_wrong: str = ""


@dataclass(frozen=True, slots=True)
class Found:
    """Everything that the probes observed.

    Attributes:
        versions: The versions of Python, zhero and its libraries, by name.
        descriptors: The limit on open files, or None if there is none.
        setup: The remaining observations, or an error message if the settings are invalid.
    """

    versions: Mapping[str, str]
    descriptors: int | None
    site: Site | str


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check, printed as one line.

    Attributes:
        what: The subject of the check.
        level: The severity.
        found: A description of what the check found.
        advice: The recommended action, or "" if there is none.
    """

    what: str
    level: Level
    found: str
    advice: str = ""


# --- checks -----------------------------------------------------------------------------------------------------------


def judge(found: Found) -> list[Finding]:
    """Run all checks. Return the findings in the order in which an operator should fix them."""
    lines = [_versions(found.versions)]
    if isinstance(found.site, str):
        lines.append(Finding("settings", "problem", found.site, "fix this first; dependent checks were skipped"))
        lines.append(_descriptors(found.descriptors, 1))
        return lines
    site = found.site
    members = len({node for answer in site.answers.values() for node in answer.members or ()})
    lines += [_settings(site), _descriptors(found.descriptors, members), _place(site.places)]
    if site.secret_wrong:
        advice = "run chmod 600 on it, unless it is mounted in a container that has no other users"
        lines.append(Finding("secret", "warning", site.secret_wrong, advice))
    lines += [
        Finding("runtime file", "warning", f"{file} is not a valid node entry", "remove it") for file in site.unreadable
    ]
    lines += [
        Finding(
            f"entry {it.entry.name}",
            "warning",
            f"left behind by process {it.entry.pid}, which no longer exists",
            "zhero doctor --fix removes it",
        )
        for it in left_behind(site)
    ]
    if site.journals is not None:
        lines.append(_journals(site.journals))
    lines.append(_bind(site))
    lines += [_seed(seed, site) for seed in site.seeds]
    lines += _nodes(site, found.versions["zhero"])
    return lines


def left_behind(site: Site) -> list[Shown]:
    """Return the entries of nodes whose process no longer exists and whose endpoint does not respond."""
    return [it for it in site.shown if not it.runs and it.endpoint in site.answers and site.answers[it.endpoint].wrong]


def worst(findings: Iterable[Finding]) -> Level:
    """Return the most severe level among the findings."""
    levels = {finding.level for finding in findings}
    return "problem" if "problem" in levels else "warning" if "warning" in levels else "ok"


def _versions(versions: Mapping[str, str]) -> Finding:
    told = ", ".join(f"{name} {version}" for name, version in versions.items())
    old = [
        f"{name} {'.'.join(map(str, needed))}"
        for name, needed in NEEDED.items()
        if tuple(map(int, re.findall(r"\d+", versions[name])[: len(needed)])) < needed
    ]
    if old:
        return Finding("versions", "problem", told, f"install {' and '.join(old)} or newer")
    return Finding("versions", "ok", told)


def _settings(site: Site) -> Finding:
    cluster = site.cluster
    said = [f"{name} ({origin})" for name, _, origin in site.settings.explain() if origin != "default"]
    origin_note = f" ({cluster.why})" if cluster.why else ""
    told = f"cluster {cluster.name}{origin_note}; non-default settings: {', '.join(said) or 'none'}"
    if cluster.doubt:
        return Finding("settings", "warning", f"{told}; {cluster.doubt}", NAME_IT)
    return Finding("settings", "ok", told)


def _descriptors(limit: int | None, members: int) -> Finding:
    if limit is None:
        return Finding("descriptors", "ok", "no limit")
    needed = DESCRIPTORS_BASE + DESCRIPTORS_PER_MEMBER * members
    roomy = DESCRIPTORS_BASE + DESCRIPTORS_PER_MEMBER * max(ROOM_COUNT, 2 * members)
    if limit >= roomy:
        return Finding("descriptors", "ok", f"the limit is {limit} open files")
    advice = f"raise the limit of open files: ulimit -n {max(4096, 2 * roomy)}"
    if limit < needed:
        return Finding(
            "descriptors", "problem", f"the limit is {limit} open files, but {members} members need {needed}", advice
        )
    return Finding(
        "descriptors",
        "warning",
        f"the limit is {limit} open files: enough for now, but not for a larger cluster",
        advice,
    )


def _place(places: Collection[Place]) -> Finding:
    wrong = [place.wrong for place in places if place.wrong]
    if len(wrong) == len(places):
        return Finding("runtime directory", "problem", wrong[0])
    if wrong:
        return Finding(
            "runtime directory", "warning", wrong[0], "processes that use only this directory will find no node"
        )
    there = [place.path for place in places if place.exists]
    if there:
        return Finding("runtime directory", "ok", f"{', '.join(there)}, private to this user")
    return Finding("runtime directory", "ok", f"{next(iter(places)).path} will be created by the first node")


def _journals(journals: Journals) -> Finding:
    found = f"{journals.free_bytes // 1024**2:,} MiB are free at {journals.path}"
    if journals.free_bytes >= FREE_WARNING_BYTES:
        return Finding("journals", "ok", found)
    level: Level = "problem" if journals.free_bytes < FREE_PROBLEM_BYTES else "warning"
    return Finding("journals", level, found, "free some space: a node with a full disk refuses new jobs")


def _bind(site: Site) -> Finding:
    bind = site.settings.bind
    host, port = address_of(bind) or ("", 0)
    if is_loopback(host) and site.settings.advertise is None:
        far = [seed.name for seed in site.seeds if seed.far]
        if far:
            return Finding(
                "bind",
                "problem",
                f"{bind} is reachable only from this host, so the remote seed {far[0]} cannot connect back",
                "bind to an address that the seed can reach (use insecure = true only in a fully trusted network)",
            )
    if not site.bind_wrong:
        return Finding("bind", "ok", f"{bind} is free" if port else f"{bind}: any free port")
    names = [it.entry.name for it in site.shown if it.runs and address_of(it.entry.endpoint) == (host, port)]
    if names and port:
        return Finding("bind", "ok", f"{bind} is in use by node {names[0]} of this cluster")
    return Finding("bind", "problem", site.bind_wrong, "choose another port, or port 0 for a free one")


def _seed(seed: Seed, site: Site) -> Finding:
    what = f"seed {seed.name}"
    if seed.wrong:
        return Finding(
            what, "problem", f"the name cannot be resolved ({seed.wrong})", "check its spelling and the DNS server"
        )
    tried = {endpoint: site.answers[endpoint] for endpoint in seed.endpoints if endpoint in site.answers}
    bad = {endpoint: answer for endpoint, answer in tried.items() if answer.wrong}
    told = "; ".join(it.wrong if endpoint == seed.name else f"{endpoint} {it.wrong}" for endpoint, it in bad.items())
    if len(bad) < len(tried):
        if not bad:
            return Finding(what, "ok", "responds" if len(tried) == 1 else f"all {len(tried)} addresses respond")
        found = f"{len(bad)} of {len(tried)} addresses do not respond: {told}"
        return Finding(what, "warning", found, "this is normal while those nodes start or stop")
    if all(answer.refused for answer in bad.values()):
        advice = "start a node there, or join a running one; a node that reaches no seed starts alone after 5 s"
    else:
        advice = f"check that a node of cluster {site.cluster.name} runs there, and that no firewall blocks it"
    return Finding(what, "problem", told or "resolves to no address", advice)


def _nodes(site: Site, version: str) -> Iterator[Finding]:
    gone = {it.endpoint for it in left_behind(site)}
    names = {**{it.endpoint: it.entry.name for it in site.shown}, **site.known}
    late = {name for answer in site.answers.values() for name in answer.late}
    met: dict[str, Answer] = {}  # By node id, because a node may have several endpoints.
    for endpoint, answer in site.answers.items():
        if answer.node in met:
            continue
        if not answer.wrong:
            met[answer.node] = answer
            yield _node(endpoint, answer, version)
        elif endpoint in names and endpoint not in gone:
            yield _mute(names[endpoint], endpoint, answer, names[endpoint] in late)
    yield _cluster(list(met.values()))


def _node(endpoint: str, answer: Answer, version: str) -> Finding:
    """Check the version, clock and member list of a node that responds."""
    found, advice = [f"responds at {endpoint}", f"zhero {answer.version}"], list[str]()
    level: Level = "ok"
    if answer.version != version:
        level = "warning"
        advice.append(f"this command is zhero {version}: run the same version everywhere")
    if answer.ahead_ms is not None:
        off_ms = max(0, abs(answer.ahead_ms) - answer.within_ms)
        where = "ahead" if answer.ahead_ms > 0 else "behind"
        within = f" (+/- {answer.within_ms} ms)" if off_ms else ""
        found.append(f"its clock is {abs(answer.ahead_ms)} ms {where}{within}" if off_ms else "its clock is in sync")
        if off_ms > CLOCK_WARNING_MS:
            level = "problem" if off_ms > CLOCK_PROBLEM_MS else "warning"
            advice.append("synchronize the clocks with NTP, then restart the node: it reads its clock only at startup")
    if answer.members is None:
        level = "problem"
        found.append("it does not report its member list")
        advice.append("check its log, or restart it")
    return Finding(f"node {answer.name}", level, ", ".join(found), "; ".join(advice))


def _mute(name: str, endpoint: str, answer: Answer, late: bool) -> Finding:
    """Report the likely cause for a known node that does not respond."""
    if late:
        found = f"{endpoint} {answer.wrong}; peers still receive its heartbeats, so its event loop is blocked"
        return Finding(
            f"node {name}", "problem", found, "its log names the job that blocks it; use a thread or a process"
        )
    if answer.refused:
        advice = "it has just stopped, or it listens at another address: check its advertise setting"
    else:
        advice = "it may be stopped or overloaded, or a firewall may block it"
    return Finding(f"node {name}", "problem", f"{endpoint} {answer.wrong}", advice)


def _cluster(met: list[Answer]) -> Finding:
    """Check that the responding nodes agree on the member list, and that all members are healthy."""
    views = {answer.name: answer.members for answer in met if answer.members is not None}
    if not views:
        return Finding("cluster", "ok", "no node responds, so there is no cluster to check")
    if are_split(met):
        told = "; ".join(f"{name} sees {', '.join(sorted(view.values()))}" for name, view in views.items())
        return Finding(
            "cluster",
            "problem",
            f"nodes do not agree on the member list: {told}",
            "check that they can reach each other (addresses, firewall); connected nodes agree within seconds",
        )
    count = len(next(iter(views.values())))
    told = f"{count} members, and all responding nodes agree" if count > 1 else "one member"
    suspects = sorted({name for answer in met for name in answer.suspects})
    if suspects:
        return Finding(
            "cluster", "warning", f"{told}; no recent heartbeat from {', '.join(suspects)}", "check again soon"
        )
    silent = sorted({name for answer in met for name in answer.silent})
    if silent:
        return Finding(
            "cluster", "warning", f"{told}; {', '.join(silent)} did not reply to other members", "check the log there"
        )
    late = sorted({name for answer in met for name in answer.late})
    if late:
        return Finding(
            "cluster", "warning", f"{told}; the event loop is lagging on {', '.join(late)}", "check the log there"
        )
    return Finding("cluster", "ok", told)


def are_split(met: Iterable[Answer]) -> bool:
    """Return whether the responding nodes report different sets of members."""
    return len({frozenset(answer.members) for answer in met if answer.members is not None}) > 1
