apiVersion: v2
name: holdfast
description: A multi-tenant lock service
type: application
version: 0.13.0
appVersion: 0.13.0
kubeVersion: ">=1.30.0-0"
