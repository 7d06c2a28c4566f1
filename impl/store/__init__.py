"""The keys of ``EtcdStore``. ``running.py`` runs ``model/store``, and ``v2.py`` and ``v3.py`` send its requests."""
