"""The long fuzzing run: `make fuzz FRAMES=n`, or

    python -m tests.fuzz [--frames n] [--port n] [--byzantine n] [--seed n] [--only codec|port|byzantine]

The run has three parts, and prints one line for each step:

    codec      Decode fuzzed frames. A fortieth come from hypothesis, and a fifth from atheris if it is installed
               (pip install --group fuzz).
    port       Send a tenth as many frames to a live cluster: as an outsider, as a holder of the secret, and as a
               faulty member.
    byzantine  Run small clusters in one process, each with a faulty member that knows all ids.

A failure ends the run with exit code 1, and prints the input and the seed.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys

from tests.fuzz import decoding, mad, port

ROUNDS = 200
"""Number of 50 ms rounds in which the faulty member sends messages."""
WHO = ("outsider", "insider", "byzantine")


def codecs(frames: int, seed: int) -> None:
    """Fuzz the codecs with frames from all three generators."""
    by_hypothesis = frames // 40
    by_coverage = frames // 5 if decoding.has_atheris() else 0
    say(f"random: {decoding.by_chance(frames - by_hypothesis - by_coverage, seed)}")
    say(f"hypothesis: {decoding.by_hypothesis(by_hypothesis // 4)}")
    if by_coverage:
        say(f"atheris: {decoding.by_coverage(by_coverage)}")
    else:
        say("atheris: not installed (pip install --group fuzz), so its frames were generated randomly")


def ports(frames: int, seed: int) -> None:
    """Fuzz the ports of a live cluster in each of the three roles."""
    for number, who in enumerate(WHO):
        say(str(asyncio.run(port.attacked(who, frames // len(WHO) + 1, seed + number))))


def members(count: int, seed: int) -> None:
    """Run `count` in-process clusters, each with one faulty member."""
    said = 0
    for number in range(seed, seed + count):
        try:
            said += mad.gone_mad(number, ROUNDS)
        except BaseException:
            say(f"byzantine member: failed with seed {number}")
            raise
    say(f"byzantine members: {count} clusters, {said:,} messages")


def say(text: str) -> None:
    print(text, flush=True)


def main() -> int:
    assert __doc__ is not None
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--frames", type=int, default=1_000_000, help="frames for the codecs; default: 1,000,000")
    made.add_argument("--port", type=int, help="frames for the ports; default: a tenth of --frames")
    made.add_argument("--byzantine", type=int, default=50, help="clusters with a faulty member; default: 50")
    made.add_argument("--seed", type=int, default=decoding.SEED, help="random seed for the generated input")
    made.add_argument("--only", choices=("codec", "port", "byzantine"), help="run only this part")
    args = made.parse_args()
    logging.getLogger("zhero").setLevel(logging.ERROR)
    if args.only in (None, "codec"):
        codecs(args.frames, args.seed)
    if args.only in (None, "port"):
        ports(args.frames // 10 if args.port is None else args.port, args.seed)
    if args.only in (None, "byzantine"):
        members(args.byzantine, args.seed)
    return 0


if __name__ == "__main__":
    sys.exit(main())
