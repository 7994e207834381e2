"""Which program this is: where its project lies, where that is deployed, and what its cluster is called by default.

The *project* is the first folder, from the working directory upward, that has a `pyproject.toml` or a `zhero.toml`;
without one, the working directory. In "/", where services begin, that says nothing: there it is looked for from the
program's own file, or else from its virtual environment.

A deploy tool unpacks each release into a folder of its own, and moves a link. What the next release has to find again
(the cluster, its journals) goes by the *site* of a project, which is the same for all releases:

    /srv/shop/releases/17                     /srv/shop
    /srv/shop/17, beside the link `current`   /srv/shop
    /srv/shop-17, beside the link `shop`      /srv/shop

Paths are real ones, whatever links a shell has followed to its working directory: so all shells and services agree.
"""

from __future__ import annotations

import os
import re
import sys
from hashlib import blake2b
from pathlib import Path

from ..core.lazy_dataclass import dataclass
from ..errors import ConfigError

FILES = ("pyproject.toml", "zhero.toml")
LINKS = ("current", "live", "latest")
"""What deploy tools call the link to the release that counts."""
ENVIRONMENTS = ("venv", ".venv", "env", ".env", "virtualenv")
"""Names of a virtual environment that lies in its project."""
RELEASES_MAX_COUNT = 100
"""Releases of before that are looked at; the latest ones."""
TITLE_MAX_LENGTH = 60
"""Characters of a project's name that its cluster's name keeps."""


@dataclass(frozen=True, slots=True)
class Site:
    """Where a project is deployed.

    Attributes:
        path: names the project, whatever release runs.
        root: the folder that outlives its releases.
        releases: the project's folder in each release that is there, this one first.
    """

    path: Path
    root: Path
    releases: tuple[Path, ...]


@dataclass(frozen=True, slots=True)
class Project:
    """The project of this process.

    Attributes:
        folder: its files.
        here: the working directory.
        doubt: why it is not known which program this is; "": it is.
    """

    folder: Path
    here: Path
    site: Site
    doubt: str = ""

    def title(self, declared: str | None) -> str:
        """What people call it; `declared`: what its file says."""
        return declared or self.site.path.name

    def cluster(self, declared: str | None) -> str:
        """The name of its cluster."""
        return cluster_name(self.title(declared), self.site.path)

    def former(self, declared: str | None) -> tuple[tuple[Path, str], ...]:
        """Folder and name of each cluster that zhero 0.1.0 had for this program: it went by the folder of the release.

        Bound: `RELEASES_MAX_COUNT`, and the working directory.
        """
        now = self.site.path, self.cluster(declared)
        folders = [*self.site.releases, *([self.here] if self.here == ROOT != self.folder else [])]
        found = [(folder, cluster_name(declared or folder.name, folder)) for folder in folders]
        return tuple(one for one in found if one != now)


ROOT = Path("/")


def find_project() -> Project:
    """The project of this process.

    Raises:
        ConfigError: the working directory was removed.
    """
    try:
        here = Path.cwd()
    except FileNotFoundError:
        raise ConfigError(
            "the working directory of this process was removed, with an old release for example: start it from one "
            "that is there"
        ) from None
    folder = _with_file(here)
    if folder is not None:
        return Project(folder, here, site_of(folder))
    if here != ROOT:
        doubt = "" if _is_known() else f"no project file is in {here} or above it, and this program has no file"
        return Project(here, here, site_of(here), doubt)
    start = _program_folder()
    if start is None:
        return Project(here, here, site_of(here), "it runs in /, and nothing says where its project is")
    folder = _with_file(start) or start
    return Project(folder, here, site_of(folder))


def cluster_name(title: str, path: Path) -> str:
    """The name of the cluster of a project at that path."""
    place = blake2b(os.fsencode(path), digest_size=4).hexdigest()
    return f"{re.sub(r'[^A-Za-z0-9]+', '-', title).strip('-')[:TITLE_MAX_LENGTH] or 'project'}-{place}"


def _with_file(start: Path) -> Path | None:
    """The nearest folder upward that has a project's file."""
    return next((it for it in (start, *start.parents) if any(os.path.isfile(it / name) for name in FILES)), None)


# --- releases -----------------------------------------------------------------------------------------------------


def site_of(folder: Path) -> Site:
    """Where the project in that folder is deployed: the folder itself, or what outlives its releases."""
    for release in (folder, *folder.parents):
        found = _site_of_release(release)
        if found is not None:
            path, root, beside = found
            below = folder.relative_to(release)
            others = [it / below for it in beside if it != release and os.path.isdir(it / below)]
            return Site(path / below, root, (folder, *others))
    return Site(folder, folder, (folder,))


def _site_of_release(release: Path) -> tuple[Path, Path, list[Path]] | None:
    """Path and root of the site that this folder is a release of, and all its releases; None: it is no release."""
    above = release.parent
    if not _is_numbered(release.name):
        return None
    if above.name == "releases" or any(_leads_to_release(above.parent / link, above) for link in LINKS):
        return above.parent, above.parent, _releases(above, "")
    if any(_leads_to_release(above / link, above) for link in LINKS):
        return above, above, _releases(above, "")
    named = re.match(r"(.*?[^-_.@])[-_.@]v?\d", release.name)
    if named is not None and _leads_to_release(above / named[1], above):
        return above / named[1], above, _releases(above, named[1])
    return None


def _is_numbered(name: str) -> bool:
    """Whether a folder is called as releases are: by a number, a date, a version or a commit."""
    return any(character.isdigit() for character in name)


def _leads_to_release(link: Path, above: Path) -> bool:
    if not link.is_symlink():
        return False
    target = Path(os.path.realpath(link))
    return target.parent == above and _is_numbered(target.name)


def _releases(above: Path, begin: str) -> list[Path]:
    """Folders of releases, the latest first."""
    try:
        with os.scandir(above) as found:
            entries = [it for it in found if it.name.startswith(begin) and _is_numbered(it.name)]
            stamps = [(it.stat().st_mtime_ns, it.name) for it in entries if it.is_dir(follow_symlinks=False)]
    except OSError:
        return []
    return [above / name for _, name in sorted(stamps, reverse=True)[:RELEASES_MAX_COUNT]]


# --- the program --------------------------------------------------------------------------------------------------


def _is_known() -> bool:
    """Whether the program has a file, or a person at a prompt: `python -c` and a pipe have neither."""
    main = sys.modules.get("__main__")
    return getattr(main, "__file__", None) is not None or hasattr(sys, "ps1") or "ipykernel" in sys.modules


def _program_folder() -> Path | None:
    """Where the program lies: the folder of its main file (of a package: that above it), or of its environment."""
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
    return environment.parent if environment.name in ENVIRONMENTS else environment


def _is_shared(folder: Path) -> bool:
    """Whether the commands or libraries in that folder serve many programs."""
    import sysconfig  # here, as only a program that is started in "/" needs it

    paths = [Path(os.path.realpath(sysconfig.get_path(name))) for name in ("purelib", "platlib", "stdlib", "scripts")]
    commands = (paths.pop(), Path("/usr/bin"), Path("/usr/local/bin"), Path(os.path.expanduser("~/.local/bin")))
    return folder in commands or any(folder.is_relative_to(path) for path in paths)
