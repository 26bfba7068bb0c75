"""The settings with which Django's own tests of its Redis cache run."""

from test_sqlite import *

CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": "redis://127.0.0.1:6379"}}
