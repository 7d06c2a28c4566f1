"""The protocol on etcd's v3 API, for the backend ``rallypoint-etcd3``.

``rendezvous.py`` lets ``core/driver.py`` run the steps of ``model/etcd3``, and ``client.py`` sends their requests.
"""
