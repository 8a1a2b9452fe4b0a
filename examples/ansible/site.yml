- name: Install and configure flip
  hosts: flip
  become: true
  gather_facts: false
  roles:
    - flip
