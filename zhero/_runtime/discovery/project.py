"""Find the program's project directory, and derive the default cluster name from it.

The *project* is the nearest directory, from the working directory upward, that contains a `pyproject.toml` or
`zhero.toml`. If there is no such file, the project is the working directory. Services often have "/" as their working
directory. For them, the search begins at the program's main file or its virtual environment.

Deploy tools unpack each release into a new directory, and then point a symbolic link to that directory. The cluster
name and the location of the journals must not change with each release. They are therefore derived from the
*deployment* path, which is the same for all releases:

    release                                     deployment
    /srv/shop/releases/17                       /srv/shop
    /srv/shop/17, next to the link `current`    /srv/shop
    /srv/shop-17, next to the link `shop`       /srv/shop

Symbolic links are resolved, so the result does not depend on the path through which the program was started.

Test runs and reloaders:
    A test run under pytest, `unittest` or `manage.py test` has its own cluster and no journal, unless an argument or an
    environment variable overrides this. Its subprocesses share that cluster, and each parallel test worker has its own.
    The parent process of `flask run --debug` and `manage.py runserver` only watches files, and always has its own
    cluster.

Different programs in one cluster:
    If two nodes define tasks with the same name, but with different code in differently named files, zhero assumes that
    they are different programs, and reports the task as `mixed`. Each program runs only its own jobs, but periodic
    tasks with the same name still share one schedule.
"""

from __future__ import annotations

import os
import re
import sys
from hashlib import blake2b
from pathlib import Path

from zhero._system.errors import ConfigError
from zhero._system.lazy_dataclass import dataclass

ROOT = Path("/")
PROJECT_FILES = ("pyproject.toml", "zhero.toml")
RELEASE_LINKS = ("current", "live", "latest")
"""Common names of the symbolic link to the active release."""
VENV_NAMES = ("venv", ".venv", "env", ".env", "virtualenv")
"""Common names of a virtual environment inside a project."""
RELEASES_MAX_COUNT = 100
"""The maximum number of release directories that are examined. If there are more, the newest are used."""
TITLE_MAX_LENGTH = 60
"""The maximum number of characters of the project's name that appear in the default cluster name."""


@dataclass(frozen=True, slots=True)
class DeploymentPaths:
    """The paths of a project that is deployed with one directory for each release, such as `/srv/shop/releases/17`.

    Attributes:
        path: A path that identifies the project and is the same for all releases, such as `/srv/shop`.
        root: A directory above the releases, which is not replaced when a new release is deployed.
        releases: The project's directory in each existing release, starting with the release that is running.
    """

    path: Path
    root: Path
    releases: tuple[Path, ...]


@dataclass(frozen=True, slots=True)
class Project:
    """The project of this process.

    Attributes:
        warning: The reason why the program could not be identified reliably, or "".
    """

    folder: Path
    cwd: Path
    deployment: DeploymentPaths
    warning: str = ""

    def title(self, declared: str | None) -> str:
        """Return the project's display name: the name `declared` in its project file, or else its directory name."""
        return declared or self.deployment.path.name

    def cluster(self, declared: str | None) -> str:
        """Return the default cluster name, given the name that the project file declares, if any."""
        return cluster_name(self.title(declared), self.deployment.path)

    def former_clusters(self, declared: str | None) -> tuple[tuple[Path, str], ...]:
        """Return the default cluster names that zhero 0.1.0 could have used for this program.

        zhero 0.1.0 derived the name from the directory of the deployed release, so each release had a different name.
        The result has one `(directory, cluster name)` pair for each of these names.
        """
        current = self.deployment.path, self.cluster(declared)
        folders = [*self.deployment.releases, *([self.cwd] if self.cwd == ROOT != self.folder else [])]
        candidates = [(folder, cluster_name(declared or folder.name, folder)) for folder in folders]
        return tuple(candidate for candidate in candidates if candidate != current)


def find_project() -> Project:
    """Find the project of this process.

    Raises:
        ConfigError: The working directory has been removed.
    """
    try:
        # Windows returns the path as it was typed, so `c:\shop` and `C:\Shop` would be different projects.
        cwd = Path(os.path.realpath(Path.cwd()))
    except FileNotFoundError:
        raise ConfigError(
            "the working directory of this process was removed, perhaps with an old release: start the process from "
            "an existing directory"
        ) from None
    folder = _find_project_root(cwd)
    if folder is not None:
        return Project(folder, cwd, deployment_of(folder))
    if cwd != ROOT:
        return Project(cwd, cwd, deployment_of(cwd))
    start = _program_folder()
    if start is None:
        warning = "the working directory is /, and the program's project directory cannot be found"
        return Project(cwd, cwd, deployment_of(cwd), warning)
    folder = _find_project_root(start) or start
    return Project(folder, cwd, deployment_of(folder))


def cluster_name(title: str, path: Path) -> str:
    """Return the cluster name for a project: its sanitized title and a hash of its path."""
    path_hash = blake2b(os.fsencode(path), digest_size=4).hexdigest()
    return f"{re.sub(r'[^A-Za-z0-9]+', '-', title).strip('-')[:TITLE_MAX_LENGTH] or 'project'}-{path_hash}"


def title_of_default_name(name: str) -> str | None:
    """Return the project's title in a cluster name, or None if the name does not have the form of a default name."""
    match = re.fullmatch(r"([A-Za-z0-9-]+)-[0-9a-f]{8}", name)
    return match[1] if match else None


def _find_project_root(start: Path) -> Path | None:
    """Return the nearest directory at or above `start` that has a project file, or None."""
    return next(
        (folder for folder in (start, *start.parents) if any(os.path.isfile(folder / name) for name in PROJECT_FILES)),
        None,
    )


# --- releases -----------------------------------------------------------------------------------------------------


def deployment_of(folder: Path) -> DeploymentPaths:
    """Return the release directories of the project in `folder`, and a path that is the same for all its releases.

    Deploy tools often give each release its own directory, such as `releases/17`. If `folder` is not inside such a
    directory, every returned path is `folder` itself.
    """
    for release in (folder, *folder.parents):
        match = _deployment_of_release(release)
        if match is not None:
            path, root, releases = match
            subpath = folder.relative_to(release)
            others = [other / subpath for other in releases if other != release and os.path.isdir(other / subpath)]
            return DeploymentPaths(path / subpath, root, (folder, *others))
    return DeploymentPaths(folder, folder, (folder,))


def _deployment_of_release(release: Path) -> tuple[Path, Path, list[Path]] | None:
    """Return the fields of `DeploymentPaths` if the directory is a release, such as `releases/17`, or else None."""
    parent = release.parent
    if not _is_numbered(release.name):
        return None
    if parent.name == "releases" or any(_leads_to_release(parent.parent / link, parent) for link in RELEASE_LINKS):
        return parent.parent, parent.parent, _list_releases(parent, "")
    if any(_leads_to_release(parent / link, parent) for link in RELEASE_LINKS):
        return parent, parent, _list_releases(parent, "")
    name_match = re.match(r"(.*?[^-_.@])[-_.@]v?\d", release.name)
    if name_match is not None and _leads_to_release(parent / name_match[1], parent):
        return parent / name_match[1], parent, _list_releases(parent, name_match[1])
    return None


def _is_numbered(name: str) -> bool:
    """Return whether a directory name has a digit, as release names do (a number, version, date or commit hash)."""
    return any(character.isdigit() for character in name)


def _leads_to_release(link: Path, parent: Path) -> bool:
    if not link.is_symlink():
        return False
    target = Path(os.path.realpath(link))
    return target.parent == parent and _is_numbered(target.name)


def _list_releases(parent: Path, prefix: str) -> list[Path]:
    """Return the release directories in `parent` whose names start with `prefix`, newest first."""
    try:
        with os.scandir(parent) as listing:
            entries = [entry for entry in listing if entry.name.startswith(prefix) and _is_numbered(entry.name)]
            stamps = [
                (entry.stat().st_mtime_ns, entry.name) for entry in entries if entry.is_dir(follow_symlinks=False)
            ]
    except OSError:
        return []
    return [parent / name for _, name in sorted(stamps, reverse=True)[:RELEASES_MAX_COUNT]]


# --- the program --------------------------------------------------------------------------------------------------


def _program_folder() -> Path | None:
    """Return the directory that contains the program's main file or top-level package.

    If there is no such directory, or other programs share it, use the location of the virtual environment. Return None
    if there is no virtual environment either.
    """
    main = sys.modules.get("__main__")
    file = getattr(main, "__file__", None)
    if file is not None:
        folder = Path(os.path.realpath(file)).parent
        if not _is_shared(folder):
            package = getattr(getattr(main, "__spec__", None), "parent", "")
            return folder.parents[package.count(".")] if package else folder
    if sys.prefix == sys.base_prefix:
        return None
    environment = Path(os.path.realpath(sys.prefix))
    return environment.parent if environment.name in VENV_NAMES else environment


def _is_shared(folder: Path) -> bool:
    """Return whether the directory holds commands or libraries that many programs share."""
    import sysconfig  # imported late: only a program that starts in "/" needs it

    paths = [Path(os.path.realpath(sysconfig.get_path(name))) for name in ("purelib", "platlib", "stdlib", "scripts")]
    commands = (paths.pop(), Path("/usr/bin"), Path("/usr/local/bin"), Path(os.path.expanduser("~/.local/bin")))
    return folder in commands or any(folder.is_relative_to(path) for path in paths)
