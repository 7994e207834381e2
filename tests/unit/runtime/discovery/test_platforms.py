"""Platforms that isolate their instances are recognized by their environment variables."""

from __future__ import annotations

import pytest

from zhero._runtime.discovery.surroundings import isolating_platform

CLOUD_RUN = {"K_SERVICE": "shop", "K_REVISION": "shop-1", "K_CONFIGURATION": "shop"}


@pytest.mark.parametrize(
    ("environment", "name"),
    [
        ({"DYNO": "web.1"}, "Heroku"),
        (CLOUD_RUN, "Cloud Run"),
        ({"K_SERVICE": "shop"}, "Cloud Run"),
        ({"CLOUD_RUN_JOB": "report"}, "Cloud Run"),
        ({"RENDER": "true", "RENDER_SERVICE_TYPE": "worker"}, "Render"),
        ({"RENDER": "true", "RENDER_SERVICE_TYPE": "cron"}, "Render"),
    ],
)
def test_isolating_platform_is_recognized(environment: dict[str, str], name: str) -> None:
    platform = isolating_platform(environment)
    assert platform is not None
    assert name in platform.name


@pytest.mark.parametrize(
    "environment",
    [
        {},
        {"DYNO": ""},
        {"DYNO": "web.1", "HEROKU_PRIVATE_IP": "10.0.0.7"},
        {"DYNO": "web.1", "HEROKU_DNS_FORMATION_NAME": "web.shop.app.localspace"},
        {**CLOUD_RUN, "KUBERNETES_SERVICE_HOST": "10.0.0.1"},
        {**CLOUD_RUN, "CLOUD_RUN_WORKER_POOL": "shop"},
        {"RENDER": "true", "RENDER_SERVICE_TYPE": "pserv"},
        {"RENDER": "true", "RENDER_SERVICE_TYPE": "web"},
    ],
)
def test_platform_with_a_private_network_is_not_reported(environment: dict[str, str]) -> None:
    assert isolating_platform(environment) is None
