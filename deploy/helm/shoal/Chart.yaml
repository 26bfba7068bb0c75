apiVersion: v2
name: shoal
description: A gossip-based peer-to-peer cache with HTTP and Redis APIs
type: application
keywords: [cache, redis]
version: 0.2.0
appVersion: 0.2.0
