"""The keys of ``EtcdStore``. ``keyspace.py`` runs ``model/store``, and ``v2.py`` and ``v3.py`` send its requests."""
