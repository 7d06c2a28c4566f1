"""What runs inside a worker behind ``rallypoint.worker.rounds``. It performs what ``model/agent/workers`` decides."""
