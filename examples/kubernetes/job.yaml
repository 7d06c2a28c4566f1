# The example training on two to four pods. Use your own image, with rallypoint and examples/train.py in it.
# Without terminationGracePeriodSeconds, Kubernetes kills an evicted pod after 30 s.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: checkpoints
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  parallelism: 4
  completions: 4
  completionMode: Indexed
  backoffLimitPerIndex: 3  # how often each pod may crash or be killed
  podFailurePolicy:
    rules:  # An eviction or a pre-emption does not count, as a lost node uses none of --max-restarts.
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget}]
      - action: FailIndex  # The training has failed for good. FailJob would also stop pods that are still saving.
        onExitCodes: {containerName: agent, operator: In, values: [64]}
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 60  # Keep this 30 s above --shutdown-timeout, or an eviction kills a long save.
      containers:
        - name: agent
          image: registry.example/train:1
          env:
            - name: RUN_ID  # a new id for each job, even if its name is the same
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}
          # torchrun fails in a pod that starts after the training has ended, as one may that has waited for a machine.
          # RUN_ID belongs to this Job alone, so such a pod can take the outcome from etcd.
          command:
            - sh
            - -c
            - |
              "$@" &
              trap 'kill $!; wait $!; exit $?' TERM
              wait $! && exit
              code=$?
              rallypoint status --endpoint=etcd:2379 --run-id="$RUN_ID" --json=- | grep -q '"outcome": "succeeded"' ||
                exit $code
            - sh
          args:
            - torchrun
            - --nnodes=2:4
            - --nproc-per-node=1
            - --rdzv-backend=rallypoint-etcd3
            - --rdzv-endpoint=etcd:2379
            - --rdzv-id=$(RUN_ID)
            - --rdzv-conf=last_call_timeout=15,no_retry_exit_code=64
            - --max-restarts=3
            - examples/train.py
            - --checkpoints=/checkpoints/$(RUN_ID)
          volumeMounts:
            - {name: checkpoints, mountPath: /checkpoints}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - name: checkpoints
          persistentVolumeClaim: {claimName: checkpoints}
        - name: shared-memory  # NCCL and data loaders need more than a container's default of 64 MB.
          emptyDir: {medium: Memory}  # What it holds counts towards the pod's memory limit.
