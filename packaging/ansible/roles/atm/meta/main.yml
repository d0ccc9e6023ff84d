galaxy_info:
  author: The ATM authors
  description: Installs, joins and configures an ATM cluster
  license: Apache-2.0
  min_ansible_version: "2.14"
