apiVersion: v2
name: atm-kubernetes
description: Serves Kubernetes Services of type LoadBalancer with a cluster of ATMs
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.30.0-0"
