# A product that keeps its jobs beside its cache. See docs/settings.md.
settings:
  # A full cluster refuses new jobs, instead of evicting a queue.
  eviction-policy: noeviction
persistence:
  enabled: true
# One queue may take a twelfth of the limit, so 128 MiB here.
resources:
  requests: {cpu: 250m, memory: 1536Mi}
  limits: {memory: 1536Mi}
