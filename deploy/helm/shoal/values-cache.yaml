# A plain cache, whose values can all be computed again. See docs/settings.md.
settings:
  eviction-policy: allkeys-lru
