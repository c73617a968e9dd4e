apiVersion: v2
name: pg-ha
description: Highly available PostgreSQL without an operator
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.27.0-0"
keywords: [postgresql, high-availability, replication]
