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

from tests.fuzz import byzantine, decoding, port

ROUNDS = 200
"""Number of 50 ms rounds in which the faulty member sends messages."""
ROLES = ("outsider", "insider", "byzantine")


def fuzz_codecs(frames: int, seed: int) -> None:
    """Fuzz the codecs with frames from all three generators."""
    by_hypothesis = frames // 40
    by_coverage = frames // 5 if decoding.has_atheris() else 0
    report(f"random: {decoding.fuzz_randomly(frames - by_hypothesis - by_coverage, seed)}")
    report(f"hypothesis: {decoding.fuzz_with_hypothesis(by_hypothesis // 4)}")
    if by_coverage:
        report(f"atheris: {decoding.fuzz_with_atheris(by_coverage)}")
    else:
        report("atheris: not installed (pip install --group fuzz), so its frames were generated randomly")


def fuzz_ports(frames: int, seed: int) -> None:
    """Fuzz the ports of a live cluster in each of the three roles."""
    for number, role in enumerate(ROLES):
        report(str(asyncio.run(port.fuzz_cluster(role, frames // len(ROLES) + 1, seed + number))))


def fuzz_members(count: int, seed: int) -> None:
    """Run `count` in-process clusters, each with one faulty member."""
    sent_count = 0
    for number in range(seed, seed + count):
        try:
            sent_count += byzantine.run_byzantine_member(number, ROUNDS)
        except BaseException:
            report(f"byzantine member: failed with seed {number}")
            raise
    report(f"byzantine members: {count} clusters, {sent_count:,} messages")


def report(text: str) -> None:
    print(text, flush=True)


def main() -> int:
    assert __doc__ is not None
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--frames", type=int, default=1_000_000, help="frames for the codecs; default: 1,000,000")
    parser.add_argument("--port", type=int, help="frames for the ports; default: a tenth of --frames")
    parser.add_argument("--byzantine", type=int, default=50, help="clusters with a faulty member; default: 50")
    parser.add_argument("--seed", type=int, default=decoding.SEED, help="random seed for the generated input")
    parser.add_argument("--only", choices=("codec", "port", "byzantine"), help="run only this part")
    args = parser.parse_args()
    logging.getLogger("zhero").setLevel(logging.ERROR)
    if args.only in (None, "codec"):
        fuzz_codecs(args.frames, args.seed)
    if args.only in (None, "port"):
        fuzz_ports(args.frames // 10 if args.port is None else args.port, args.seed)
    if args.only in (None, "byzantine"):
        fuzz_members(args.byzantine, args.seed)
    return 0


if __name__ == "__main__":
    sys.exit(main())
