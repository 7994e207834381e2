"""Shell completion scripts for `zhero`, generated from the argument parser.

For bash, put `source <(zhero completion bash)` in ~/.bashrc. For zsh, put `source <(zhero completion zsh)` after
`compinit`. For fish, run `zhero completion fish > ~/.config/fish/completions/zhero.fish`.
"""

import argparse
import shlex

from .parser import commands_of, options_of

_BASH = """\
_zhero() {{
    local word=${{COMP_WORDS[COMP_CWORD]}} words
    if [ "$COMP_CWORD" -eq 1 ]; then
        words="{commands}"
    else
        case ${{COMP_WORDS[1]}} in
{cases}
        esac
    fi
    COMPREPLY=($(compgen -W "$words" -- "$word"))
    [ ${{#COMPREPLY[@]}} -gt 0 ] || COMPREPLY=($(compgen -f -- "$word"))
}}
complete -F _zhero zhero"""

_ZSH = "autoload -U +X bashcompinit && bashcompinit\n"


def completion_script(shell: str, parser: argparse.ArgumentParser) -> str:
    """Return the completion script for "bash", "zsh" or "fish"."""
    commands = commands_of(parser)
    if shell == "fish":
        return "\n".join(_fish_lines(commands))
    cases = "\n".join(
        f'            {name}) words="{" ".join(options_of(command))}" ;;' for name, command in commands.items()
    )
    return (_ZSH if shell == "zsh" else "") + _BASH.format(commands=" ".join(commands), cases=cases)


def _fish_lines(commands: dict[str, argparse.ArgumentParser]) -> list[str]:
    lines = ["complete -c zhero -f -n __fish_use_subcommand -a " + shlex.quote(" ".join(commands))]
    for name, command in commands.items():
        seen = shlex.quote(f"__fish_seen_subcommand_from {name}")
        lines += [f"complete -c zhero -n {seen} -l {option.removeprefix('--')}" for option in options_of(command)]
    return lines
