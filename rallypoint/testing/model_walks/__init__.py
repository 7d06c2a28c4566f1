"""Makes live nodes on a real etcd follow paths of the model, and compares them after each step."""
