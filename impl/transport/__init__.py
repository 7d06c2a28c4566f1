"""Clients of TCPStore and etcd. They move bytes and know nothing about a rendezvous."""
