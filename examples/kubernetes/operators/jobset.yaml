# The example training on two to four pods of a JobSet. It needs ../etcd.yaml, and an image as in ../job.yaml.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: train-checkpoints  # Every attempt resumes from it, so give each training a claim of its own.
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: train
spec:
  failurePolicy:
    maxRestarts: 2
    restartStrategy: BlockingRecreate  # Otherwise two attempts could write checkpoints at the same time.
  replicatedJobs:
    - name: node
      replicas: 1  # The id is that of the Job, so all nodes must be pods of one Job.
      template:
        spec:
          parallelism: 4
          completions: 4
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
                  image: registry.example/train:1
                  env:
                    - name: PET_RDZV_ID  # Each attempt is a new Job, and so has a new id.
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}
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
                  args:
                    - torchrun
                    - --nnodes=2:4
                    - --nproc-per-node=1
                    - --rdzv-backend=rallypoint-etcd3
                    - --rdzv-endpoint=etcd:2379
                    - --rdzv-conf=last_call_timeout=15,no_retry_exit_code=64
                    - --max-restarts=3
                    - examples/train.py
                    - --checkpoints=/checkpoints
                  volumeMounts:
                    - {name: checkpoints, mountPath: /checkpoints}
                    - {name: shared-memory, mountPath: /dev/shm}
              volumes:
                - name: checkpoints
                  persistentVolumeClaim: {claimName: train-checkpoints}
                - name: shared-memory
                  emptyDir: {medium: Memory}
