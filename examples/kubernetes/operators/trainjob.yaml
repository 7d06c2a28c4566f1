# The example training as a TrainJob of Kubeflow Trainer. It needs ../etcd.yaml, and an image as in ../job.yaml.
# Trainer fixes the number of nodes, so the other pods wait for the replacement of a lost one.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: train-checkpoints  # Every attempt resumes from it, so give each training a claim of its own.
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: rallypoint
spec:
  mlPolicy:
    torch: {}
  template:
    spec:
      failurePolicy:
        maxRestarts: 2
        restartStrategy: BlockingRecreate  # Otherwise two attempts could write checkpoints at the same time.
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              completionMode: Indexed
              backoffLimit: 12  # After more failed pods, the whole job restarts. Keep this well above the number of pods.
              backoffLimitPerIndex: 12
              podFailurePolicy:
                rules:
                  - action: Ignore
                    onPodConditions: [{type: DisruptionTarget, status: "True"}]
                  - action: FailIndex  # This attempt has failed, so a new pod could not join it.
                    onExitCodes: {containerName: node, operator: In, values: [64]}
              template:
                spec:
                  restartPolicy: Never
                  terminationGracePeriodSeconds: 60  # Keep this 30 s above --shutdown-timeout.
                  containers:
                    - name: node
                      env:
                        - {name: PET_RDZV_BACKEND, value: rallypoint-etcd3}
                        - {name: PET_RDZV_ENDPOINT, value: "etcd:2379"}
                        - {name: PET_RDZV_CONF, value: no_retry_exit_code=64}
                        - name: PET_RDZV_ID  # Each attempt is a new Job, and so has a new id.
                          valueFrom:
                            fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}
                      volumeMounts:
                        - {name: checkpoints, mountPath: /checkpoints}
                        - {name: shared-memory, mountPath: /dev/shm}
                  volumes:
                    - name: checkpoints
                      persistentVolumeClaim: {claimName: train-checkpoints}
                    - name: shared-memory
                      emptyDir: {medium: Memory}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  runtimeRef: {kind: TrainingRuntime, name: rallypoint}
  trainer:
    image: registry.example/train:1
    numNodes: 2
    numProcPerNode: 1
    command:  # A pod that starts after the training has succeeded takes that outcome from etcd.
      - sh
      - -c
      - |
        "$@" &
        trap 'kill $!; wait $!; exit $?' TERM
        wait $! && exit
        code=$?
        rallypoint status --endpoint=etcd:2379 --run-id="$PET_RDZV_ID" --json=- |
          grep -q '"outcome": "succeeded"' || exit $code
      - sh
    args: [torchrun, --max-restarts=3, examples/train.py, --checkpoints=/checkpoints]
