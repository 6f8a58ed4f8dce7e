apiVersion: v2
name: holdfast
description: A multi-tenant lock service
type: application
version: 0.12.0
appVersion: 0.12.0
kubeVersion: ">=1.30.0-0"
