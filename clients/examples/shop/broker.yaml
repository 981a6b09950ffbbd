topics:
  - {name: quotes, retention_ms: 1h}
  - {name: prices, retention_ms: 1m}
  - {name: orders, partitions: 3}
  - {name: payments, partitions: 3}
  - {name: shipments}
subscriptions:
  - {name: pricing, topic: quotes, kind: queue, start: earliest}
  - {name: payments, topic: orders, kind: queue, start: earliest}
  - {name: shipping, topic: payments, kind: queue, start: earliest}
users:
  - {name: front}
  - {name: pricing}
  - {name: payments}
  - {name: shipping}
acls:
  - {principal: front, actions: [produce], topic: quotes}
  - {principal: front, actions: [consume], topic: prices}
  - {principal: front, actions: [produce], topic: orders}
  - {principal: pricing, actions: [consume], topic: quotes, subscription: pricing}
  - {principal: pricing, actions: [produce], topic: prices}
  - {principal: payments, actions: [consume], topic: orders, subscription: payments}
  - {principal: payments, actions: [produce], topic: payments}
  - {principal: shipping, actions: [consume], topic: payments, subscription: shipping}
  - {principal: shipping, actions: [produce], topic: shipments}
