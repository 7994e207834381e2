"""Property: after any sequence of calls, reports and ticks, the jobs are in the states that a small model predicts.

The model tracks whether each job is waiting (and until when), assigned or a failed job. From the engine it learns only
which jobs start. It checks that only waiting jobs start, never early and never without capacity, and that no ready job
waits while there is capacity. After each step, a replica built from the entries alone must equal its shard.
"""

from __future__ import annotations

import pytest

from tests.support.examples import search_settings
from tests.support.job_machine import (
    JobMachine,
)

pytestmark = pytest.mark.release

TestJobs = JobMachine.TestCase
TestJobs.settings = search_settings(150, 40)
