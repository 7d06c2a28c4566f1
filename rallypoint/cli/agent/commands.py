"""The module and the summary of each sub-command for jobs, by its section of ``rallypoint --help``."""

FOR_JOBS = {
    "status": (".agent.status.command", "Show running jobs, their missing nodes, and what happens next."),
    "drain": (".agent.operate.drain", "Take a host out of a running job."),
    "restart": (".agent.operate.restart", "Start a job's workers anew, with changed code."),
    "stop": (".agent.operate.stop", "End a running job, and let its workers save."),
    "gc": (".agent.gc", "List keys that ended jobs have left in etcd; --remove deletes them."),
}
FOR_VERIFYING = {
    "simulate": (".agent.simulate", "Run thousands of random jobs on a simulated clock and network."),
    "compare": (".agent.compare", "Run the same real jobs on several backends, and compare their properties."),
}
