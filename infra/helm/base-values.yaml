# The values from which generate.py makes infra/kubernetes/base. Users' overlays refer to the names that they give.
tls: {layout: certify}
monitors: {enabled: true}
node:
  envFrom:
    - configMapRef: {name: holdfast-node-settings}
router:
  envFrom:
    - configMapRef: {name: holdfast-router-settings}
  # Only a cluster of 0.5.0 or earlier has this Secret. With it, routers need no token.
  settings: {formation: /formation/formation.json}
  volumes:
    - name: formation
      secret: {secretName: holdfast-formation, defaultMode: 288, optional: true}
  volumeMounts:
    - {name: formation, mountPath: /formation}
agent:
  enabled: true
  envFrom:
    - configMapRef: {name: holdfast-agent-settings}
