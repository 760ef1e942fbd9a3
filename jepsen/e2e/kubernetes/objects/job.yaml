apiVersion: batch/v1
kind: Job
metadata: {name: brief}
spec:
  completions: 0
  ttlSecondsAfterFinished: 0
  template: {spec: {restartPolicy: Never, containers: [{name: brief, image: "brief:1"}]}}
