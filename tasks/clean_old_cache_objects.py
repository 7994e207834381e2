"""The task `cleanOldCacheObjects`, which removes expired entries from each process's in-memory cache.

    from tasks.clean_old_cache_objects import cache

    cache.put("price of 17", 9.99, ttl_s=30)
    cache.get("price of 17")

`get` never returns an expired entry. The task only frees the memory of such entries.
"""

import threading
import time

import zhero


class Cache:
    """A thread-safe cache whose entries expire.

    The cache has no size limit. An entry stays in memory until the first run of the task after it expires.
    """

    def __init__(self) -> None:
        # Maps each key to its value and its expiry time on the monotonic clock.
        self._objects: dict[str, tuple[object, float]] = {}
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._objects)

    def put(self, key: str, value: object, ttl_s: float) -> None:
        """Store a value for `ttl_s` seconds, replacing any entry with the same key."""
        with self._lock:
            self._objects[key] = value, time.monotonic() + ttl_s

    def get(self, key: str) -> object | None:
        """Return the value for a key, or None if it is missing or has expired."""
        value, expires_at_s = self._objects.get(key, (None, 0.0))
        return value if time.monotonic() < expires_at_s else None

    def remove_expired(self) -> int:
        """Remove the expired entries, and return their number."""
        with self._lock:
            now_s = time.monotonic()
            expired = [key for key, (_, expires_at_s) in self._objects.items() if expires_at_s <= now_s]
            for key in expired:
                del self._objects[key]
        return len(expired)


cache = Cache()
"""The cache of this process."""


@zhero.task(name="cleanOldCacheObjects", scope="all", frequency="10s")
async def clean_old_cache_objects() -> int:
    """Remove the expired entries from this node's cache, and return their number."""
    return cache.remove_expired()
