"""The default cluster name is the same across releases, shells and services."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from zhero._runtime.discovery.project import DeploymentPaths, Project, cluster_name, deployment_of, find_project
from zhero._system.errors import ConfigError

PRINT_CLUSTER = (
    "from zhero._runtime.settings.resolve import resolve; cluster = resolve().as_cluster(); "
    "print(cluster.name, bool(cluster.name_warning))"
)


def release(site: Path, name: str, *, file: str = "pyproject.toml") -> Path:
    """Create a release directory with a project file."""
    folder = site / name
    folder.mkdir(parents=True)
    (folder / file).write_text("")
    return folder


def link(at: Path, to: Path) -> None:
    at.unlink(missing_ok=True)
    at.symlink_to(to)


def cluster_in(folder: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(folder)
    return find_project().cluster(None)


@pytest.mark.parametrize(
    ("releases", "current", "site"),
    [
        (("releases/17", "releases/18"), None, ""),
        (("releases/17", "releases/18"), "current", ""),
        (("releases/20261222031500", "releases/20261223031500"), "current", ""),
        (("versions/v1.2", "versions/v1.3"), "live", ""),
        (("17", "18"), "current", ""),
        (("shop-17", "shop-18"), "shop", "shop"),
        (("shop_v1.9", "shop_v1.10"), "shop", "shop"),
    ],
)
def test_all_deployed_releases_of_a_project_share_one_cluster(
    releases: tuple[str, str], current: str | None, site: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = tmp_path / "srv"
    old, new = (release(root, name) for name in releases)
    names: set[str] = set()
    for folder in (old, new):  # the old release keeps running after the link has moved
        if current is not None:
            link(root / current, folder)
            names.add(cluster_in(root / current, monkeypatch))
        names |= {cluster_in(folder, monkeypatch) for folder in (old, new)}
    assert len(names) == 1
    found = deployment_of(old)
    assert found.path == root / site
    assert found.root == root
    assert found.releases == (old, new)


def test_two_projects_in_the_same_release_directory_get_different_cluster_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in (1, 2):
        release(tmp_path / "releases" / str(number), "web")
        release(tmp_path / "releases" / str(number), "admin")
    web, web_next, admin = (
        cluster_in(tmp_path / "releases" / name, monkeypatch) for name in ("1/web", "2/web", "1/admin")
    )
    assert web == web_next != admin


@pytest.mark.parametrize("names", [("shop", "blog"), ("shop1", "shop2"), ("releases/shop", "releases/blog")])
def test_neighbouring_project_directories_are_not_treated_as_releases_of_one_project(
    names: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in names:
        release(tmp_path, name)
    (tmp_path / "favourite").symlink_to(tmp_path / names[0])
    found = [deployment_of(tmp_path / name) for name in names]
    assert found == [DeploymentPaths(tmp_path / name, tmp_path / name, (tmp_path / name,)) for name in names]
    assert len({cluster_in(tmp_path / name, monkeypatch) for name in names}) == 2


def test_symlinked_working_directory_gives_the_same_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = release(tmp_path, "shop")
    (tmp_path / "s").symlink_to(folder)
    monkeypatch.setenv("PWD", str(tmp_path / "s"))
    assert cluster_in(tmp_path / "s", monkeypatch) == cluster_in(folder, monkeypatch) == cluster_name("shop", folder)


def test_project_lists_the_legacy_cluster_name_of_each_release_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = (release(tmp_path / "shop" / "releases", name) for name in ("17", "18"))
    monkeypatch.chdir(new)
    project = find_project()
    assert project.former_clusters("web") == tuple((folder, cluster_name("web", folder)) for folder in (new, old))
    assert project.former_clusters(None) == ((new, cluster_name("18", new)), (old, cluster_name("17", old)))
    monkeypatch.chdir(release(tmp_path, "elsewhere"))
    assert find_project().former_clusters("web") == ()  # its name has never changed


def test_deleted_working_directory_raises_a_clear_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    with pytest.raises(ConfigError, match="working directory of this process was removed"):
        find_project()


# --- programs that start in "/" ---------------------------------------------------------------------------------------


def cluster_of_program(*command: str | Path, cwd: str | Path = "/", **variables: str) -> tuple[str, bool]:
    """Run a program, and return its cluster name and whether that name is a guess."""
    environment = {**os.environ, **variables}
    completed = subprocess.run(
        [sys.executable, *map(str, command)], cwd=cwd, env=environment, capture_output=True, text=True, check=True
    )
    name, warning = completed.stdout.split()
    return name, warning == "True"


def program(folder: Path, name: str = "main.py") -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(PRINT_CLUSTER)
    return folder / name


def test_cluster_name_comes_from_the_script_location_when_started_in_the_filesystem_root(tmp_path: Path) -> None:
    shop, blog = program(tmp_path / "shop"), program(tmp_path / "blog")
    assert cluster_of_program(shop) == (cluster_name("shop", shop.parent), False)
    assert cluster_of_program(blog) == (cluster_name("blog", blog.parent), False)
    # As when started from a shell in that directory.
    assert cluster_of_program(shop) == cluster_of_program(shop, cwd=shop.parent)


def test_project_is_found_in_a_parent_directory_of_the_main_script(tmp_path: Path) -> None:
    release(tmp_path, "shop")
    main, other = program(tmp_path / "shop" / "app"), program(tmp_path / "shop" / "app" / "jobs", "__main__.py")
    assert cluster_of_program(main) == cluster_of_program(other) == (cluster_name("shop", tmp_path / "shop"), False)
    assert cluster_of_program("-m", "app.jobs", PYTHONPATH=str(tmp_path / "shop")) == cluster_of_program(main)


def test_cluster_name_comes_from_the_directory_that_contains_the_main_package(tmp_path: Path) -> None:
    program(tmp_path / "app" / "jobs", "__main__.py")
    assert cluster_of_program("-m", "app.jobs", PYTHONPATH=str(tmp_path)) == (
        cluster_name(tmp_path.name, tmp_path),
        False,
    )


def test_cluster_name_falls_back_to_the_location_of_the_virtual_environment() -> None:
    """The main file of gunicorn or `zhero` is in a virtual environment, which is usually inside the project."""
    environment = Path(sys.prefix).resolve()
    expected = next((folder for folder in environment.parents if (folder / "pyproject.toml").exists()), environment)
    name, is_guess = cluster_of_program("-c", PRINT_CLUSTER)
    assert not is_guess
    assert name.endswith(cluster_name("", expected)[-8:])


def test_program_without_a_file_belongs_to_the_cluster_of_its_directory(tmp_path: Path) -> None:
    expected = (cluster_name(tmp_path.name, tmp_path), False)
    assert cluster_of_program("-c", PRINT_CLUSTER, cwd=tmp_path) == expected
    assert cluster_of_program(program(tmp_path), cwd=tmp_path) == expected


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no single root directory")
def test_node_refuses_to_guess_its_cluster_in_the_root_directory() -> None:
    environment = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    environment.pop("ZHERO_CLUSTER", None)
    # A virtual environment would identify the program.
    source = "import sys, zhero; sys.base_prefix = sys.prefix; zhero.Node([], data_dir='none').start()"
    done = subprocess.run([sys.executable, "-c", source], cwd=os.sep, env=environment, capture_output=True, text=True)
    assert "ConfigError: the cluster's name is unknown" in done.stderr


def test_project_lookup_returns_a_project_object() -> None:
    assert isinstance(find_project(), Project)
