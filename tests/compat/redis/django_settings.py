"""Settings for running Django's own Redis cache tests."""

from test_sqlite import *

CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": "redis://127.0.0.1:6379"}}
