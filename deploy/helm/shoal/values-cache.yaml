# A plain cache, whose values can all be computed again. See docs/settings.md.
settings:
  # Every side of a partition serves, down to the last pod. Remove this line if a stale value is worse than an error.
  quorum: 0
