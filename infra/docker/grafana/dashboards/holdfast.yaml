apiVersion: 1
providers:
  - name: holdfast
    folder: Holdfast
    options: {path: /dashboards}
