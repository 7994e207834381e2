"""Shell completion scripts for `zhero`, which shtab generates from the argument parser.

For bash, put `source <(zhero completion bash)` in ~/.bashrc. For zsh, put `source <(zhero completion zsh)` after
`compinit`. For fish, run `zhero completion fish > ~/.config/fish/completions/zhero.fish`.
"""

import argparse

from zhero._system.errors import ConfigError

from .parser import commands_of


def completion_script(shell: str, parser: argparse.ArgumentParser) -> str:
    """Return the completion script for "bash", "zsh" or "fish"."""
    try:
        import shtab
    except ImportError:
        raise ConfigError("shell completion needs shtab: install `zhero[standard]`") from None
    for command in commands_of(parser).values():
        for action in command._actions:  # pyright: ignore[reportPrivateUsage]  # argparse has no public accessor.
            if action.metavar in ("FILE", "DIR"):  # `--tasks DIR` also takes a file.
                vars(action)["complete"] = shtab.FILE
    return shtab.complete(parser, shell)
