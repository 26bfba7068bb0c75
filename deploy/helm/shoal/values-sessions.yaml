# Sessions, locks and counters. See docs/settings.md.
settings:
  # A full cluster refuses writes, instead of evicting a lock.
  eviction-policy: noeviction
persistence:
  enabled: true
