# The value of `cluster.system` in the config.
flip_system:
  ip:
    config:
      interface: eth0
    data:
      - 10.0.0.50
      - 10.0.0.51
