apiVersion: v2
name: shop
description: Of every kind that charts usually have one
version: 1.0.0
appVersion: "2.0"
# Helm rejects the chart if it cannot parse the server's version.
kubeVersion: ">=1.37.0-0"
