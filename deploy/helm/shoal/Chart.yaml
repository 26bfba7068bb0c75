apiVersion: v2
name: shoal
description: A gossip-based peer-to-peer cache with HTTP and Redis APIs
type: application
keywords: [cache, redis]
version: 0.1.0
appVersion: 0.1.0
